# promtool test rules monitoring/job_alerts_test.yml
rule_files: [job_alerts.yml]
evaluation_interval: 1m
tests:
  - name: transient problems
    interval: 1m
    input_series:
      - {series: 'tenure_jobs_readable{job="web", instance="a"}', values: 1x20}
      # One of two dashboards cannot read the job records.
      - {series: 'tenure_jobs_readable{job="web", instance="b"}', values: 0x20}
      - {series: 'tenure_job_problems{job="web", instance="a", name="mail", kind="failed"}', values: 0x17 1x2}
      - {series: 'tenure_job_problems{job="web", instance="a", name="mail", kind="retrying"}', values: 0x12 1x7}
      - {series: 'tenure_job_problems{job="web", instance="a", name="mail", kind="no_worker"}', values: 0x19 1}
      - {series: 'tenure_job_problems{job="web", instance="a", name="mail", kind="overdue"}', values: 0x19 1}
      - {series: 'tenure_job_problems{job="web", instance="a", name="mail", kind="in_doubt"}', values: 0x17 1x2}
      - {series: 'tenure_job_problems{job="web", instance="a", name="mail", kind="duplicate"}', values: 0x20}
      - {series: 'tenure_job_problems{job="web", instance="a", name="mail", kind="too_long"}', values: 0x17 1x2}
      - {series: 'tenure_job_problems{job="web", instance="a", name="mail", kind="unreadable"}', values: 0x17 1x2}
    alert_rule_test:
      - {eval_time: 20m, alertname: TenureJobFailed}
      - {eval_time: 20m, alertname: TenureJobFailsOften}
      - {eval_time: 20m, alertname: TenureJobRetrying}
      - {eval_time: 20m, alertname: TenureJobNoWorker}
      - {eval_time: 20m, alertname: TenureJobDidNotRun}
      - {eval_time: 20m, alertname: TenureJobInDoubt}
      - {eval_time: 20m, alertname: TenureJobMayHaveRunTwice}
      - {eval_time: 20m, alertname: TenureJobRunsTooLong}
      - {eval_time: 20m, alertname: TenureJobUnreadable}
      - {eval_time: 20m, alertname: TenureJobsUnknown}

  - name: every kind of problem, and two dashboards cause one alert
    interval: 1m
    input_series:
      - {series: 'tenure_job_problems{job="web", instance="a", name="rates", kind="failed"}', values: 0x5 2x14}
      - {series: 'tenure_job_problems{job="web", instance="a", name="flaky", kind="failed"}', values: 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0}
      - {series: 'tenure_job_problems{job="web", instance="a", name="export", kind="retrying"}', values: 0x5 2x14}
      - {series: 'tenure_job_problems{job="web", instance="a", name="backup", kind="no_worker"}', values: 0x5 2x14}
      - {series: 'tenure_job_problems{job="web", instance="a", name="index", kind="overdue"}', values: 0x5 2x14}
      - {series: 'tenure_job_problems{job="web", instance="a", name="mail", kind="in_doubt"}', values: 0x5 2x14}
      - {series: 'tenure_job_problems{job="web", instance="a", name="mail", kind="duplicate"}', values: 0x5 2x14}
      - {series: 'tenure_job_problems{job="web", instance="a", name="billing", kind="too_long"}', values: 0x5 2x14}
      - {series: 'tenure_job_problems{job="web", instance="a", name="report", kind="unreadable"}', values: 0x5 2x14}
      - {series: 'tenure_job_problems{job="web", instance="b", name="rates", kind="failed"}', values: 0x5 2x14}
      # A job without a worker is also overdue, but causes only one alert.
      - {series: 'tenure_job_problems{job="web", instance="a", name="backup", kind="overdue"}', values: 0x5 2x14}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenureJobFailed
        exp_alerts: [{exp_labels: {severity: page, job: web, name: rates}, exp_annotations: {summary: 'rates has failed, and has not recovered.', runbook: docs/monitoring.md#tenurejobfailed}}]
      - eval_time: 20m
        alertname: TenureJobFailsOften
        exp_alerts: [{exp_labels: {severity: ticket, job: web, name: flaky}, exp_annotations: {summary: 'flaky has failed and recovered several times within 30 minutes.', runbook: docs/monitoring.md#tenurejobfailsoften}}]
      - eval_time: 20m
        alertname: TenureJobRetrying
        exp_alerts: [{exp_labels: {severity: ticket, job: web, name: export}, exp_annotations: {summary: 'Runs of export keep failing, and are still being retried.', runbook: docs/monitoring.md#tenurejobretrying}}]
      - eval_time: 20m
        alertname: TenureJobNoWorker
        exp_alerts: [{exp_labels: {severity: page, job: web, name: backup}, exp_annotations: {summary: 'backup has pending work, but no worker is available to run it.', runbook: docs/monitoring.md#tenurejobnoworker}}]
      - eval_time: 20m
        alertname: TenureJobDidNotRun
        exp_alerts: [{exp_labels: {severity: page, job: web, name: index}, exp_annotations: {summary: 'A run of index is overdue.', runbook: docs/monitoring.md#tenurejobdidnotrun}}]
      - eval_time: 20m
        alertname: TenureJobInDoubt
        exp_alerts: [{exp_labels: {severity: ticket, job: web, name: mail}, exp_annotations: {summary: 'mail has 2 in-doubt run(s) to resolve.', runbook: docs/monitoring.md#tenurejobindoubt}}]
      - eval_time: 20m
        alertname: TenureJobMayHaveRunTwice
        exp_alerts: [{exp_labels: {severity: ticket, job: web, name: mail}, exp_annotations: {summary: 'A step of mail may have happened twice.', runbook: docs/monitoring.md#tenurejobmayhaveruntwice}}]
      - eval_time: 20m
        alertname: TenureJobRunsTooLong
        exp_alerts: [{exp_labels: {severity: ticket, job: web, name: billing}, exp_annotations: {summary: 'billing has 2 run(s) that are not making progress.', runbook: docs/monitoring.md#tenurejobrunstoolong}}]
      - eval_time: 20m
        alertname: TenureJobUnreadable
        exp_alerts: [{exp_labels: {severity: page, job: web, name: report}, exp_annotations: {summary: 'The dashboard cannot read some records of report.', runbook: docs/monitoring.md#tenurejobunreadable}}]

  - name: the store is down
    interval: 1m
    input_series:
      - {series: 'tenure_jobs_readable{job="web", instance="a"}', values: 1x10 0x9}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenureJobsUnknown
        exp_alerts: [{exp_labels: {severity: page, job: web}, exp_annotations: {summary: 'The state of the jobs is unknown, because the dashboard is down or cannot read the records.', runbook: docs/monitoring.md#tenurejobsunknown}}]

  - name: the dashboard is down
    interval: 1m
    input_series:
      - {series: 'tenure_jobs_readable{job="web", instance="a"}', values: 1x5 stale}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenureJobsUnknown
        exp_alerts: [{exp_labels: {severity: page}, exp_annotations: {summary: 'The state of the jobs is unknown, because the dashboard is down or cannot read the records.', runbook: docs/monitoring.md#tenurejobsunknown}}]
