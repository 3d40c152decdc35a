# promtool test rules monitoring/alerts_slow_test.yml
# These cases last hours or days, so they use a longer interval.
rule_files: [alerts.yml]
evaluation_interval: 5m
tests:
  - name: a daily run between two scrapes, whose record expires after ten minutes, alerts only once it stops running
    interval: 5m
    input_series:
      - {series: 'tenure_leading{job="web", instance="a", name="nightly-report"}', values: 0x620}
      - {series: 'tenure_previous_holder_until_timestamp_seconds{job="web", instance="a", name="nightly-report", reason="completed"}', values: _x12 3600x1 stale _x285 90000x1 stale}
    promql_expr_test:
      - expr: &firing count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 1490m
        exp_samples: []
      - expr: *firing
        eval_time: 49h
        exp_samples: []
      - expr: *firing
        eval_time: 51h
        exp_samples:
          - {labels: '{alertname="TenureNotAcquired", job="web", name="nightly-report"}', value: 1}

  - name: a periodic lease that is never acquired
    interval: 5m
    input_series:
      - {series: 'tenure_leading{job="web", instance="a", name="nightly-report"}', values: 0x312}
    promql_expr_test:
      - expr: *firing
        eval_time: 24h
        exp_samples: []
      - expr: *firing
        eval_time: 26h
        exp_samples:
          - {labels: '{alertname="TenureNotAcquired", job="web", name="nightly-report"}', value: 1}

  - name: a periodic run that lasts for hours alerts, but a long-lived leader does not
    interval: 5m
    input_series:
      - {series: 'tenure_leading{job="web", instance="a", name="nightly-report"}', values: 1x80}
      - {series: 'tenure_leading{job="web", instance="a", name="poll"}', values: 1x80}
      - {series: 'tenure_holder_since_timestamp_seconds{job="web", instance="a", name="poll"}', values: 0x80}
      - {series: 'tenure_holder_since_timestamp_seconds{job="web", instance="a", name="nightly-report"}', values: 0x80}
    promql_expr_test:
      - expr: *firing
        eval_time: 5h
        exp_samples: []
      - expr: *firing
        eval_time: 370m
        exp_samples:
          - {labels: '{alertname="TenureRunWithoutEnd", job="web", name="nightly-report"}', value: 1}
