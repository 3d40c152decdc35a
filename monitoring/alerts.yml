# Prometheus alert rules for what the health check (problem_alerts.yml) does not cover: periodic leases, the counters
# of your processes, and Raft nodes. None of them needs a dashboard. The node rules never fire on a store.
# `runbook` links to the section of the documentation that explains how to respond.
# Severity "page" is for the on-call engineer. A "ticket" can wait until the next working day.
groups:
  - name: tenure-elections
    rules:
      # EDIT THIS: replace "nightly-.+" with a pattern for the leases that are only held while a periodic task runs.
      # Several dashboards or nodes may export the same lease, so use the maximum rather than the sum.
      - record: name:tenure_leading:periodic
        expr: max by (job, name) (tenure_leading{name=~"nightly-.+"})

      # Events in your processes during the last 15 minutes. Because increase() ignores the first sample of a
      # series, a series that is less than 15 minutes old is counted with its full value.
      - record: instance:tenure_elections:increase15m
        expr: >-
          increase(tenure_elections_total[15m]) and last_over_time(tenure_elections_total[1h] offset 15m)
          or max_over_time(tenure_elections_total[15m]) unless last_over_time(tenure_elections_total[1h] offset 15m)

      - record: instance:tenure_nearly_over:increase15m
        expr: >-
          increase(tenure_nearly_over_total[15m]) and last_over_time(tenure_nearly_over_total[1h] offset 15m)
          or max_over_time(tenure_nearly_over_total[15m]) unless last_over_time(tenure_nearly_over_total[1h] offset 15m)

      - record: instance:tenure_lost:increase15m
        expr: >-
          increase(tenure_lost_total[15m]) and last_over_time(tenure_lost_total[1h] offset 15m)
          or max_over_time(tenure_lost_total[15m]) unless last_over_time(tenure_lost_total[1h] offset 15m)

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

      - alert: TenureBackendErrors
        expr: sum by (job) (instance:tenure_elections:increase15m{result="unavailable"}) > 0
        labels: {severity: ticket}
        annotations:
          summary: 'Attempts to acquire a lease failed because the backend was unavailable.'
          runbook: docs/runbook/unreachable.md

      # This uses the outcomes that the backend recorded, so a run also fails if its process dies.
      - alert: TenureWorkFails
        expr: >-
          sum by (job, name) (sum_over_time(tenure_recent_lease_ends{reason=~"failed|expired"}[15m]))
          / sum by (job, name) (sum_over_time(tenure_recent_lease_ends[15m])) >= 0.25
          and name:tenure_leading:periodic
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: 'At least a quarter of the recent runs of {{ $labels.name }} failed.'
          runbook: docs/monitoring.md#tenureworkfails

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
          runbook: docs/runbook/lease-lost.md

  - name: tenure-raft
    rules:
      # The health check reports this too, but a dashboard that is part of the replicas may be down with them.
      - alert: TenureNoQuorum
        expr: max by (job) (last_over_time(tenure_has_quorum[1d])) unless max by (job) (tenure_has_quorum) == 1
        for: 30s
        labels: {severity: page}
        annotations:
          summary: 'The Raft group has no quorum, so leases cannot be acquired or renewed.'
          runbook: docs/runbook/no-quorum.md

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
