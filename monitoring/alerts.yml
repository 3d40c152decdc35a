# Prometheus alert rules for elections on any backend, and for Raft nodes. The node rules never fire on a store.
# `runbook` links to the section of docs/monitoring.md that explains how to respond.
# Severity "page" is for the on-call engineer. A "ticket" can wait until the next working day.
groups:
  - name: tenure-elections
    rules:
      # Several dashboards or nodes may export the same lease, so use the maximum rather than the sum.
      # Leases under job/ are internal to jobs, which are covered by job_alerts.yml.
      - record: name:tenure_leading:max
        expr: max by (job, name) (tenure_leading{name!~"job/.*"})

      # EDIT THIS: replace "nightly-.+" with a pattern for the leases that are only held while a periodic task runs.
      # All other leases are expected to be held at all times.
      - record: name:tenure_leading:periodic
        expr: name:tenure_leading:max{name=~"nightly-.+"}

      # Events in your processes during the last 15 minutes. Because increase() ignores the first sample of a
      # series, a series that is less than 15 minutes old is counted with its full value.
      - record: instance:tenure_elections:increase15m
        expr: >-
          increase(tenure_elections_total[15m]) and last_over_time(tenure_elections_total[1h] offset 15m)
          or max_over_time(tenure_elections_total[15m]) unless last_over_time(tenure_elections_total[1h] offset 15m)

      - record: instance:tenure_action_errors:increase15m
        expr: >-
          increase(tenure_action_errors_total[15m]) and last_over_time(tenure_action_errors_total[1h] offset 15m)
          or max_over_time(tenure_action_errors_total[15m]) unless last_over_time(tenure_action_errors_total[1h] offset 15m)

      - record: instance:tenure_nearly_over:increase15m
        expr: >-
          increase(tenure_nearly_over_total[15m]) and last_over_time(tenure_nearly_over_total[1h] offset 15m)
          or max_over_time(tenure_nearly_over_total[15m]) unless last_over_time(tenure_nearly_over_total[1h] offset 15m)

      - record: instance:tenure_lost:increase15m
        expr: >-
          increase(tenure_lost_total[15m]) and last_over_time(tenure_lost_total[1h] offset 15m)
          or max_over_time(tenure_lost_total[15m]) unless last_over_time(tenure_lost_total[1h] offset 15m)

      - alert: TenureNobodyLeads
        expr: name:tenure_leading:max == 0 unless name:tenure_leading:periodic
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'No process holds the lease {{ $labels.name }}.'
          runbook: docs/monitoring.md#tenurenobodyleads

      # A short run can begin and end between two scrapes, so this uses the time at which the last lease ended.
      - alert: TenureNotAcquired
        expr: >-
          name:tenure_leading:periodic == 0
          and last_over_time(name:tenure_leading:periodic[1d] offset 25h)
          unless time() - max by (job, name) (max_over_time(tenure_previous_holder_until_timestamp_seconds[25h])) < 25 * 3600
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'The lease {{ $labels.name }} has not been acquired for 25 hours.'
          runbook: docs/monitoring.md#tenurenotacquired

      - alert: TenureBackendDown
        expr: >-
          max by (job) (last_over_time(tenure_backend_up[1d])) unless max by (job) (tenure_backend_up) == 1
          or absent(last_over_time(tenure_backend_up[1d]) or last_over_time(tenure_has_quorum[1d]))
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'The backend cannot grant leases, or Prometheus cannot reach the dashboard that monitors it.'
          runbook: docs/monitoring.md#tenurebackenddown

      - alert: TenureBackendErrors
        expr: sum by (job) (instance:tenure_elections:increase15m{result="unavailable"}) > 0
        labels: {severity: ticket}
        annotations:
          summary: 'Attempts to acquire a lease failed because the backend was unavailable.'
          runbook: docs/monitoring.md#tenurebackenderrors

      # The first part uses the outcomes that the backend recorded. A periodic run also fails if its process dies.
      # The second part uses the counters of your processes, which also cover leases that are not in --metrics-names.
      - alert: TenureWorkFails
        expr: >-
          sum by (job, name) (
            sum_over_time(tenure_recent_lease_ends{reason="failed"}[15m])
            or sum_over_time(tenure_recent_lease_ends{reason=~"process_ended|expired"}[15m])
            and on (job, name) name:tenure_leading:periodic
          ) / sum by (job, name) (sum_over_time(tenure_recent_lease_ends{name!~"job/.*"}[15m])) >= 0.25
          or on (name)
          sum by (job, name) (instance:tenure_action_errors:increase15m)
          / sum by (job, name) (instance:tenure_elections:increase15m{result="elected"}) >= 0.25
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: 'At least a quarter of the recent runs of {{ or $labels.name $labels.job }} failed.'
          runbook: docs/monitoring.md#tenureworkfails

      # "for" is longer than the metric's window of ten minutes, so a short burst during a deployment does not fire.
      - alert: TenureHolderChangesOften
        expr: >-
          max by (job, name) (sum without (reason) (tenure_recent_lease_ends))
            / clamp_min(max_over_time(name:tenure_leading:max[15m]), 1) >= 3
          unless name:tenure_leading:periodic
        for: 20m
        labels: {severity: ticket}
        annotations:
          summary: 'The holder of {{ $labels.name }} keeps changing.'
          runbook: docs/monitoring.md#tenureholderchangesoften

      - alert: TenureRunWithoutEnd
        expr: >-
          time() - min by (job, name) (tenure_holder_since_timestamp_seconds) > 6 * 3600
          and name:tenure_leading:periodic
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.name }} has been running for more than 6 hours.'
          runbook: docs/monitoring.md#tenurerunwithoutend

      - alert: TenureRunNearsItsLease
        expr: sum by (job, name) (instance:tenure_nearly_over:increase15m) > 0
        labels: {severity: ticket}
        annotations:
          summary: 'A run of {{ or $labels.name $labels.job }} used over 80% of its lease time without renewing.'
          runbook: docs/monitoring.md#tenurerunnearsitslease

      - alert: TenureLeasesLost
        expr: sum by (job, name, reason) (instance:tenure_lost:increase15m{reason!="revoked"}) > 0
        labels: {severity: ticket}
        annotations:
          summary: 'The lease for {{ or $labels.name $labels.job }} was lost while in use: {{ $labels.reason }}.'
          runbook: docs/monitoring.md#tenureleaseslost

  - name: tenure-raft
    rules:
      - alert: TenureNoQuorum
        expr: max by (job) (last_over_time(tenure_has_quorum[1d])) unless max by (job) (tenure_has_quorum) == 1
        for: 30s
        labels: {severity: page}
        annotations:
          summary: 'The Raft group has no quorum, so leases cannot be acquired or renewed.'
          runbook: docs/monitoring.md#tenurenoquorum

      - alert: TenureDiskNearlyFull
        expr: tenure_disk_free_bytes < 1e9
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left. The node stops if it fills up.
          runbook: docs/monitoring.md#tenuredisknearlyfull

      - alert: TenureMemberGone
        expr: tenure_member_connected == 0 and on (job, instance) tenure_raft_leader == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The Raft leader cannot reach {{ $labels.member }}.
          runbook: docs/monitoring.md#tenuremembergone

      - alert: TenureCertificateExpiring
        expr: tenure_certificate_expiring == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The TLS certificate of {{ $labels.instance }} is about to expire.
          runbook: docs/monitoring.md#tenurecertificateexpiring

      - alert: TenureLeaderChangesOften
        expr: max by (job) (changes(tenure_raft_term[15m])) > 3
        labels: {severity: ticket}
        annotations:
          summary: The Raft group had {{ $value }} elections within 15 minutes.
          runbook: docs/monitoring.md#tenureleaderchangesoften

      - alert: TenureDiskSlow
        expr: rate(tenure_journal_sync_seconds_total[5m]) / rate(tenure_journal_syncs_total[5m]) > 0.1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: A write to the journal of {{ $labels.instance }} takes {{ $value | humanizeDuration }}.
          runbook: docs/monitoring.md#tenurediskslow
