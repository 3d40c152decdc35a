# Prometheus alert rules for jobs and schedules, on any backend. Prometheus must scrape /metrics of the dashboard.
# tenure_job_problems reports the same problems as `tenure jobs list`. These rules only add a delay before alerting.
# `runbook` links to the section of docs/monitoring.md that explains how to respond.
# Severity "page" is for the on-call engineer. A "ticket" can wait until the next working day.
groups:
  - name: tenure-jobs
    rules:
      - alert: TenureJobFailed
        expr: max by (job, name) (tenure_job_problems{kind="failed"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.name }} has failed, and has not recovered.'
          runbook: docs/monitoring.md#tenurejobfailed

      - alert: TenureJobFailsOften
        expr: >-
          changes((max by (job, name) (tenure_job_problems{kind="failed"}) > bool 0)[30m:1m]) >= 6
          unless max by (job, name) (min_over_time(tenure_job_problems{kind="failed"}[5m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.name }} has failed and recovered several times within 30 minutes.'
          runbook: docs/monitoring.md#tenurejobfailsoften

      - alert: TenureJobRetrying
        expr: max by (job, name) (tenure_job_problems{kind="retrying"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'Runs of {{ $labels.name }} keep failing, and are still being retried.'
          runbook: docs/monitoring.md#tenurejobretrying

      - alert: TenureJobNoWorker
        expr: max by (job, name) (tenure_job_problems{kind="no_worker"}) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.name }} has pending work, but no worker is available to run it.'
          runbook: docs/monitoring.md#tenurejobnoworker

      - alert: TenureJobDidNotRun
        expr: >-
          max by (job, name) (tenure_job_problems{kind="overdue"}) > 0
          unless max by (job, name) (tenure_job_problems{kind="no_worker"}) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'A run of {{ $labels.name }} is overdue.'
          runbook: docs/monitoring.md#tenurejobdidnotrun

      - alert: TenureJobInDoubt
        expr: max by (job, name) (tenure_job_problems{kind="in_doubt"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.name }} has {{ $value }} in-doubt run(s) to resolve.'
          runbook: docs/monitoring.md#tenurejobindoubt

      - alert: TenureJobMayHaveRunTwice
        expr: max by (job, name) (tenure_job_problems{kind="duplicate"}) > 0
        labels: {severity: ticket}
        annotations:
          summary: 'A step of {{ $labels.name }} may have happened twice.'
          runbook: docs/monitoring.md#tenurejobmayhaveruntwice

      - alert: TenureJobRunsTooLong
        expr: max by (job, name) (tenure_job_problems{kind="too_long"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.name }} has {{ $value }} run(s) that are not making progress.'
          runbook: docs/monitoring.md#tenurejobrunstoolong

      - alert: TenureJobUnreadable
        expr: max by (job, name) (tenure_job_problems{kind="unreadable"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'The dashboard cannot read some records of {{ $labels.name }}.'
          runbook: docs/monitoring.md#tenurejobunreadable

      - alert: TenureJobsUnknown
        expr: max by (job) (tenure_jobs_readable) == 0 or absent(tenure_jobs_readable)
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'The state of the jobs is unknown, because the dashboard is down or cannot read the records.'
          runbook: docs/monitoring.md#tenurejobsunknown
