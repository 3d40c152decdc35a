# Alert rules for jobs and schedules, on a raft group or a store. Prometheus must scrape /metrics of the page.
# What to do about each: docs/monitoring.md, at the heading that `runbook` names.
# severity "page": wake somebody. severity "ticket": the next working day is early enough.
groups:
  - name: tenure-jobs
    rules:
      - alert: TenureJobFailed
        expr: max by (job, name) (tenure_job_trouble{kind="failed"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.name }} has failed, and has not recovered.'
          runbook: docs/monitoring.md#tenurejobfailed

      - alert: TenureJobFailsOften
        expr: >-
          max by (job, name) (tenure_job_recent_failures_ratio) >= 0.25
          unless max by (job, name) (min_over_time(tenure_job_trouble{kind="failed"}[5m])) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the newest runs of {{ $labels.name }} failed.'
          runbook: docs/monitoring.md#tenurejobfailsoften

      - alert: TenureJobDidNotRun
        expr: max by (job, name) (tenure_job_trouble{kind="overdue"}) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.name }} is overdue, and no process runs it.'
          runbook: docs/monitoring.md#tenurejobdidnotrun

      - alert: TenureJobInDoubt
        expr: max by (job, name) (tenure_job_trouble{kind="in_doubt"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.name }} waits for your answer. Runs in doubt: {{ $value }}.'
          runbook: docs/monitoring.md#tenurejobindoubt

      - alert: TenureJobMayHaveRunTwice
        expr: max by (job, name) (tenure_job_trouble{kind="twice"}) > 0
        labels: {severity: ticket}
        annotations:
          summary: 'A step of {{ $labels.name }} may have happened twice.'
          runbook: docs/monitoring.md#tenurejobmayhaveruntwice

      - alert: TenureJobRunsTooLong
        expr: max by (job, name) (tenure_job_running_seconds and on (job, instance, name) tenure_job_trouble{kind="too_long"} > 0)
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.name }} has been running for {{ $value | humanizeDuration }}.'
          runbook: docs/monitoring.md#tenurejobrunstoolong

      - alert: TenureJobsUnknown
        expr: max by (job) (tenure_jobs_readable) == 0 or absent(tenure_jobs_readable)
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'Nobody knows whether the jobs run. The page is down, or cannot read the records.'
          runbook: docs/monitoring.md#tenurejobsunknown
