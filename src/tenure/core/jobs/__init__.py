"""The records of jobs and schedules, and the operators' verbs on them. ``tenure.jobs`` does the work itself."""
