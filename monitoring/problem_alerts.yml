# Prometheus alert rules for the health check, on any backend. Prometheus must scrape /metrics of the dashboard.
# tenure_problems reports the same problems as `tenure health`. These rules only add a severity and a delay.
# `runbook` links to the section of the documentation that explains how to respond. An alert without a `kind` label
# looks up its subject's current problem for that.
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

      # One fault can take turns among several kinds, as when a call first hangs and then fails. A label that changes
      # would restart an alert's delay each time, so the alerts are about subjects.
      - record: subject:tenure_problems:any
        expr: max without (kind) (problem:tenure_problems:max)

      - record: subject:tenure_problems:urgent
        expr: max without (kind) (problem:tenure_problems:urgent)

      - record: subject:tenure_problems:failed
        expr: max without (kind) (problem:tenure_problems:max{kind="failed"})

      - record: subject:tenure_problems:minor
        expr: max without (kind) (problem:tenure_problems:max{kind!="failed"} unless problem:tenure_problems:urgent)

      # A lesser problem in between does not restart the delay, if the subject was urgent for five of the last ten minutes.
      - alert: TenureUrgentProblem
        expr: >-
          subject:tenure_problems:urgent
          or subject:tenure_problems:any
          and last_over_time(subject:tenure_problems:urgent[2m])
          and count_over_time(subject:tenure_problems:urgent[10m:10s]) >= 30
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'The {{ $labels.area }} {{ $labels.subject }} has an urgent problem, which "tenure health" describes.'
          runbook: >-
            docs/runbook
            {{- $subject := printf "job=%q, area=%q, subject=%q" $labels.job $labels.area $labels.subject }}
            {{- with printf "problem:tenure_problems:urgent{%s}" $subject | query }}
            {{- $problem := . | sortByLabel "kind" | first | label "kind" | printf "%s-%s" $labels.area }}
            {{- if match "election-(dead|failing|hung|leaderless|unserved|overdue)" $problem }}/work-stopped{{ end }}
            {{- if match "backend-second_group" $problem }}/ran-twice{{ end }}
            {{- if match "job-(no_worker|overdue|unreadable)" $problem }}/job-stuck{{ end }}
            {{- if match "backend-unreachable" $problem }}/unreachable{{ end }}
            {{- if match "backend-no_quorum" $problem }}/no-quorum{{ end }}
            {{- if match "backend-storage_nearly_full" $problem }}/disk-full{{ end }}
            {{- if match "backend-incident" $problem }}/failover{{ end }}
            {{- if match "backend-certificate_unusable" $problem }}/secrets{{ end }}
            {{- end }}.md

      # An urgent problem in between does not restart the delay.
      - alert: TenureProblem
        expr: subject:tenure_problems:any and last_over_time(subject:tenure_problems:minor[3m])
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: 'The {{ $labels.area }} {{ $labels.subject }} has a problem, which "tenure health" describes.'
          runbook: >-
            docs/runbook
            {{- $subject := printf "job=%q, area=%q, subject=%q" $labels.job $labels.area $labels.subject }}
            {{- with printf "problem:tenure_problems:max{%s, kind!='failed'} unless problem:tenure_problems:urgent" $subject | query }}
            {{- $problem := . | sortByLabel "kind" | first | label "kind" | printf "%s-%s" $labels.area }}
            {{- if match "backend-node_stalling|election-flapping" $problem }}/lease-lost{{ end }}
            {{- if match "job-duplicate" $problem }}/ran-twice{{ end }}
            {{- if match "job-(in_doubt|retrying|too_long)" $problem }}/job-stuck{{ end }}
            {{- if match "job-skipped" $problem }}/schedule-missed{{ end }}
            {{- if match "backend-(voter_missing|too_few_voters|zone_has_majority|static_group)" $problem }}/machine-down{{ end }}
            {{- if match "backend-recovering" $problem }}/failover{{ end }}
            {{- if match "backend-certificate_expiring" $problem }}/secrets{{ end }}
            {{- end }}.md

      # The longer delay lets the next run of a frequent schedule succeed. An urgent problem in between does not restart it.
      - alert: TenureJobFailed
        expr: >-
          subject:tenure_problems:failed
          or subject:tenure_problems:urgent and last_over_time(subject:tenure_problems:failed[3m])
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.subject }} has failed, and has not recovered.'
          runbook: docs/runbook/job-stuck.md

      - alert: TenureJobFailsOften
        expr: changes(problem:tenure_problems:failed[30m]) >= 5 unless min_over_time(problem:tenure_problems:failed[5m]) == 1
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.subject }} has failed and recovered several times within 30 minutes.'
          runbook: docs/runbook/job-stuck.md

      - alert: TenureHealthUnknown
        expr: max by (job) (tenure_health_checked) == 0 or absent(tenure_health_checked)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'Problems would go unnoticed, because the dashboard is down or its health check has no result.'
          runbook: docs/monitoring.md#tenurehealthunknown
