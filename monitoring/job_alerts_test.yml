# promtool test rules monitoring/job_alerts_test.yml
rule_files: [job_alerts.yml]
evaluation_interval: 1m
tests:
  - name: troubles that heal by themselves
    interval: 1m
    input_series:
      - {series: 'tenure_jobs_readable{job="web", instance="a"}', values: 1x20}
      # One of two pages cannot read.
      - {series: 'tenure_jobs_readable{job="web", instance="b"}', values: 0x20}
      - {series: 'tenure_job_trouble{job="web", instance="a", name="mail", kind="failed"}', values: 0x17 1x2}
      - {series: 'tenure_job_recent_failures_ratio{job="web", instance="a", name="mail"}', values: 0.05x20}
      - {series: 'tenure_job_trouble{job="web", instance="a", name="mail", kind="overdue"}', values: 0x19 1}
      - {series: 'tenure_job_trouble{job="web", instance="a", name="mail", kind="in_doubt"}', values: 0x17 1x2}
      - {series: 'tenure_job_trouble{job="web", instance="a", name="mail", kind="twice"}', values: 0x20}
      - {series: 'tenure_job_trouble{job="web", instance="a", name="mail", kind="too_long"}', values: 0x20}
      - {series: 'tenure_job_running_seconds{job="web", instance="a", name="mail"}', values: 0+60x20}
    alert_rule_test:
      - {eval_time: 20m, alertname: TenureJobFailed}
      - {eval_time: 20m, alertname: TenureJobFailsOften}
      - {eval_time: 20m, alertname: TenureJobDidNotRun}
      - {eval_time: 20m, alertname: TenureJobInDoubt}
      - {eval_time: 20m, alertname: TenureJobMayHaveRunTwice}
      - {eval_time: 20m, alertname: TenureJobRunsTooLong}
      - {eval_time: 20m, alertname: TenureJobsUnknown}

  - name: every trouble at once, and two pages give one alert
    interval: 1m
    input_series:
      - {series: 'tenure_job_trouble{job="web", instance="a", name="rates", kind="failed"}', values: 0x10 1+1x9}
      - {series: 'tenure_job_trouble{job="web", instance="b", name="rates", kind="failed"}', values: 0x10 1+1x9}
      - {series: 'tenure_job_recent_failures_ratio{job="web", instance="a", name="rates"}', values: 1x20}
      - {series: 'tenure_job_trouble{job="web", instance="a", name="flaky", kind="failed"}', values: 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0}
      - {series: 'tenure_job_recent_failures_ratio{job="web", instance="a", name="flaky"}', values: 0.5x20}
      - {series: 'tenure_job_trouble{job="web", instance="a", name="backup", kind="overdue"}', values: 0x16 1x3}
      - {series: 'tenure_job_trouble{job="web", instance="a", name="mail", kind="in_doubt"}', values: 0x10 2x9}
      - {series: 'tenure_job_trouble{job="web", instance="a", name="mail", kind="twice"}', values: 0x19 1}
      - {series: 'tenure_job_trouble{job="web", instance="a", name="billing", kind="too_long"}', values: 0x10 1x9}
      - {series: 'tenure_job_running_seconds{job="web", instance="a", name="billing"}', values: 0+60x20}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenureJobFailed
        exp_alerts: [{exp_labels: {severity: page, job: web, name: rates}, exp_annotations: {summary: 'rates has failed, and has not recovered.', runbook: docs/monitoring.md#tenurejobfailed}}]
      - eval_time: 20m
        alertname: TenureJobFailsOften
        exp_alerts: [{exp_labels: {severity: ticket, job: web, name: flaky}, exp_annotations: {summary: '50% of the newest runs of flaky failed.', runbook: docs/monitoring.md#tenurejobfailsoften}}]
      - eval_time: 20m
        alertname: TenureJobDidNotRun
        exp_alerts: [{exp_labels: {severity: page, job: web, name: backup}, exp_annotations: {summary: 'backup is overdue, and no process runs it.', runbook: docs/monitoring.md#tenurejobdidnotrun}}]
      - eval_time: 20m
        alertname: TenureJobInDoubt
        exp_alerts: [{exp_labels: {severity: ticket, job: web, name: mail}, exp_annotations: {summary: 'mail waits for your answer. Runs in doubt: 2.', runbook: docs/monitoring.md#tenurejobindoubt}}]
      - eval_time: 20m
        alertname: TenureJobMayHaveRunTwice
        exp_alerts: [{exp_labels: {severity: ticket, job: web, name: mail}, exp_annotations: {summary: 'A step of mail may have happened twice.', runbook: docs/monitoring.md#tenurejobmayhaveruntwice}}]
      - eval_time: 20m
        alertname: TenureJobRunsTooLong
        exp_alerts: [{exp_labels: {severity: ticket, job: web, name: billing}, exp_annotations: {summary: 'billing has been running for 20m 0s.', runbook: docs/monitoring.md#tenurejobrunstoolong}}]

  - name: the store is down
    interval: 1m
    input_series:
      - {series: 'tenure_jobs_readable{job="web", instance="a"}', values: 1x10 0x9}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenureJobsUnknown
        exp_alerts: [{exp_labels: {severity: page, job: web}, exp_annotations: {summary: 'Nobody knows whether the jobs run. The page is down, or cannot read the records.', runbook: docs/monitoring.md#tenurejobsunknown}}]

  - name: the page is down
    interval: 1m
    input_series:
      - {series: 'tenure_jobs_readable{job="web", instance="a"}', values: 1x5 stale}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenureJobsUnknown
        exp_alerts: [{exp_labels: {severity: page}, exp_annotations: {summary: 'Nobody knows whether the jobs run. The page is down, or cannot read the records.', runbook: docs/monitoring.md#tenurejobsunknown}}]
