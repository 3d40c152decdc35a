# Prometheus alert rules for the health check, on any backend. Prometheus must scrape /metrics of the dashboard.
# tenure_problems reports the same problems as `tenure health`. These rules only add a severity and a delay.
# `runbook` links to the section of docs/monitoring.md that explains how to respond.
# Severity "page" is for the on-call engineer. A "ticket" can wait until the next working day.
groups:
  - name: tenure-problems
    rules:
      # Several dashboards may report the same problem.
      - record: problem:tenure_problems:max
        expr: max by (job, area, subject, kind) (tenure_problems)

      - record: problem:tenure_problems:urgent
        expr: >-
          problem:tenure_problems:max{kind=~"unreachable|no_quorum|second_group|storage_nearly_full|incident"}
          or problem:tenure_problems:max{kind=~"leaderless|unserved|hung|dead|failing|no_worker|overdue|unreadable"}
          or problem:tenure_problems:max{kind="certificate_unusable"}

      # 1 while a job has failed, and 0 for half an hour after it has recovered.
      - record: problem:tenure_problems:failed
        expr: >-
          problem:tenure_problems:max{kind="failed"}
          or 0 * last_over_time(problem:tenure_problems:max{kind="failed"}[30m])

      # A job without a worker is also overdue, which needs no second alert.
      - alert: TenureUrgentProblem
        expr: >-
          problem:tenure_problems:urgent{kind!="overdue"}
          or on (job, area, subject) problem:tenure_problems:urgent
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'The {{ $labels.area }} {{ $labels.subject }} has the problem {{ $labels.kind }}.'
          runbook: docs/monitoring.md#tenureurgentproblem

      - alert: TenureProblem
        expr: problem:tenure_problems:max{kind!="failed"} unless problem:tenure_problems:urgent
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: 'The {{ $labels.area }} {{ $labels.subject }} has the problem {{ $labels.kind }}.'
          runbook: docs/monitoring.md#tenureproblem

      # The longer delay lets the next run of a frequent schedule succeed.
      - alert: TenureJobFailed
        expr: problem:tenure_problems:failed == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.subject }} has failed, and has not recovered.'
          runbook: docs/monitoring.md#tenurejobfailed

      - alert: TenureJobFailsOften
        expr: changes(problem:tenure_problems:failed[30m]) >= 5 unless min_over_time(problem:tenure_problems:failed[5m]) == 1
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.subject }} has failed and recovered several times within 30 minutes.'
          runbook: docs/monitoring.md#tenurejobfailsoften

      - alert: TenureHealthUnknown
        expr: max by (job) (tenure_health_checked) == 0 or absent(tenure_health_checked)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'Problems would go unnoticed, because the dashboard is down or its health check has no result.'
          runbook: docs/monitoring.md#tenurehealthunknown
