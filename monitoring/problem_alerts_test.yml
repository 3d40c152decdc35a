# promtool test rules monitoring/problem_alerts_test.yml
rule_files: [problem_alerts.yml]
evaluation_interval: 1m
tests:
  - name: transient problems, and one of two dashboards has no result
    interval: 1m
    input_series:
      - {series: 'tenure_health_checked{job="web", instance="a"}', values: 1x20}
      - {series: 'tenure_health_checked{job="web", instance="b"}', values: 0x20}
      - {series: 'tenure_problems{job="web", instance="a", area="job", subject="mail", kind="failed"}', values: _x17 1x3}
      - {series: 'tenure_problems{job="web", instance="a", area="job", subject="mail", kind="retrying"}', values: _x17 1x3}
      - {series: 'tenure_problems{job="web", instance="a", area="backend", subject="raft", kind="no_quorum"}', values: _x19 1x1}
    promql_expr_test:
      - expr: &firing count without (alertstate, severity, job, area) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: lasting problems cause one alert each, also with two dashboards, until they end
    interval: 1m
    input_series:
      - {series: 'tenure_health_checked{job="web", instance="a"}', values: 1x60}
      - {series: 'tenure_problems{job="web", instance="a", area="job", subject="rates", kind="failed"}', values: 1x20 stale}
      - {series: 'tenure_problems{job="web", instance="b", area="job", subject="rates", kind="failed"}', values: 1x20 stale}
      - {series: 'tenure_problems{job="web", instance="a", area="job", subject="flaky", kind="failed"}', values: _x10 1 stale 1 stale 1 stale}
      - {series: 'tenure_problems{job="web", instance="a", area="job", subject="backup", kind="no_worker"}', values: 1x20 stale}
      - {series: 'tenure_problems{job="web", instance="a", area="job", subject="backup", kind="overdue"}', values: 1x20 stale}
      - {series: 'tenure_problems{job="web", instance="a", area="job", subject="index", kind="overdue"}', values: 1x20 stale}
      - {series: 'tenure_problems{job="web", instance="a", area="election", subject="poll", kind="dead"}', values: 1x20 stale}
      - {series: 'tenure_problems{job="web", instance="a", area="backend", subject="b:1", kind="voter_missing"}', values: 1x20 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TenureJobFailed", subject="rates"}', value: 1}
          - {labels: '{alertname="TenureJobFailsOften", subject="flaky", kind="failed"}', value: 1}
          - {labels: '{alertname="TenureUrgentProblem", subject="backup"}', value: 1}
          - {labels: '{alertname="TenureUrgentProblem", subject="index"}', value: 1}
          - {labels: '{alertname="TenureUrgentProblem", subject="poll"}', value: 1}
          - {labels: '{alertname="TenureProblem", subject="b:1"}', value: 1}
      - expr: *firing
        eval_time: 45m
        exp_samples: []
    alert_rule_test:
      - alertname: TenureProblem
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: ticket, job: web, area: backend, subject: "b:1"}
            exp_annotations:
              summary: The backend b:1 has a problem, which "tenure health" describes.
              runbook: docs/runbook/machine-down.md
      - alertname: TenureUrgentProblem
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: page, job: web, area: job, subject: backup}
            exp_annotations:
              summary: The job backup has an urgent problem, which "tenure health" describes.
              runbook: docs/runbook/job-stuck.md
          - exp_labels: {severity: page, job: web, area: job, subject: index}
            exp_annotations:
              summary: The job index has an urgent problem, which "tenure health" describes.
              runbook: docs/runbook/job-stuck.md
          - exp_labels: {severity: page, job: web, area: election, subject: poll}
            exp_annotations:
              summary: The election poll has an urgent problem, which "tenure health" describes.
              runbook: docs/runbook/work-stopped.md

  - name: subjects whose problems take turns, so that no kind lasts for an alert's delay
    interval: 1m
    input_series:
      - {series: 'tenure_health_checked{job="web"}', values: 1x30}
      - {series: 'tenure_problems{job="web", area="election", subject="poll", kind="hung"}', values: &odd 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale}
      - {series: 'tenure_problems{job="web", area="election", subject="poll", kind="failing"}', values: &even stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1}
      - {series: 'tenure_problems{job="web", area="job", subject="mail", kind="retrying"}', values: *odd}
      - {series: 'tenure_problems{job="web", area="job", subject="mail", kind="too_long"}', values: *even}
      - {series: 'tenure_problems{job="web", area="job", subject="rates", kind="failed"}', values: 1 1 1 stale 1 1 1 stale 1 1 1 stale 1 1 1 stale}
      - {series: 'tenure_problems{job="web", area="job", subject="rates", kind="overdue"}', values: _ _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1}
      - {series: 'tenure_problems{job="web", area="election", subject="index", kind="unserved"}', values: 1 1 stale 1 1 stale 1 1 stale 1 1 stale 1 1 stale 1}
      - {series: 'tenure_problems{job="web", area="election", subject="index", kind="flapping"}', values: stale _ 1 stale _ 1 stale _ 1 stale _ 1 stale _ 1 stale}
    promql_expr_test:
      - expr: &delayed count without (alertstate, severity, job, area) (ALERTS{alertstate="firing", kind=""})
        eval_time: 2m
        exp_samples: [{labels: '{alertname="TenureUrgentProblem", subject="poll"}', value: 1}]
      - expr: *delayed
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="TenureUrgentProblem", subject="poll"}', value: 1}
          - {labels: '{alertname="TenureUrgentProblem", subject="index"}', value: 1}
          - {labels: '{alertname="TenureProblem", subject="index"}', value: 1}
          - {labels: '{alertname="TenureProblem", subject="mail"}', value: 1}
          - {labels: '{alertname="TenureJobFailed", subject="rates"}', value: 1}

  - name: brief urgent problems do not turn a lasting ticket into a page
    interval: 1m
    input_series:
      - {series: 'tenure_health_checked{job="web"}', values: 1x30}
      - {series: 'tenure_problems{job="web", area="job", subject="mail", kind="in_doubt"}', values: 1x30}
      - {series: 'tenure_problems{job="web", area="job", subject="mail", kind="overdue"}', values: _x5 1 1 stale _ _ 1 1 stale}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing", severity="page"}[20m])
        eval_time: 20m
        exp_samples: []

  - name: the health check has no result, and later the dashboard is down
    interval: 1m
    input_series:
      - {series: 'tenure_health_checked{job="web", instance="a"}', values: 0x5 1x5 stale}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: &unknown [{labels: '{alertname="TenureHealthUnknown"}', value: 1}]}
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 20m, exp_samples: *unknown}
