"""Argument limits that apply on every backend. Raft-specific limits are in ``cluster/protocol/limits.py``."""

from typing import Final

# These limits are compiled into the Raft lease table, so changing one requires a new version of its data format.
NAME_MAX_BYTES: Final = 255
NODE_ID_MAX_BYTES: Final = 255
METADATA_MAX_BYTES: Final = 4096
ACQUIRE_ALL_MAX_NAMES: Final = 64
LEASE_MIN_MS: Final = 100
LEASE_MAX_MS: Final = 7 * 24 * 3600 * 1000
MAX_LEADERS_MAX: Final = 1024
RECORD_VALUE_MAX_BYTES: Final = 1 << 16
TOKEN_MAX: Final = (1 << 53) - 1

# The worker version is stored in the lease's metadata.
WORKER_VERSION_MAX_BYTES: Final = 64
# How deeply lists and mappings may be nested.
METADATA_DEPTH_MAX: Final = 32
WAIT_MAX_S: Final = 30 * 24 * 3600
SCHEDULE_EVERY_MIN_MS: Final = 100
SCHEDULE_EVERY_MAX_MS: Final = 366 * 24 * 3600 * 1000
SCHEDULE_JITTER_MAX_MS: Final = 24 * 3600 * 1000

# The default lease time for long-running leaders. Their leases are renewed automatically, so this only determines how
# long a failover takes after a crash.
RENEWED_LEASE_S: Final = 10.0

# The first page of a listing is small, because a worker that polls a queue often needs no more.
FIRST_PAGE: Final = 64

# A process that starts may wait this long for a new Raft group without a warning, while the other replicas start.
FORMING_S: Final = 120.0

# The largest assumed difference between the rates of two clocks (1%).
CLOCK_DRIFT: Final = 0.01

# The prefix of all records of jobs and schedules.
JOB_RECORDS: Final = "job/"
# The key prefix of the jobs' registrations. The health check looks there before it loads the jobs package.
JOB_REGISTRATIONS: Final = "job/about/"
# On a backend with limited capacity, new runs are rejected above this usage, so that existing runs can finish.
FULL_THRESHOLD: Final = 0.7

# The prefix of the records in which processes publish their elections.
ELECTION_RECORDS: Final = "tenure.election/"
# The prefix of the records in which Celery beat and APScheduler note what they have dispatched.
SCHEDULER_RECORDS: Final = "tenure.scheduler/"
# The prefix of the operators' commands for each job, such as pauses.
JOB_CONTROLS: Final = "job/control/"
# The record with the answers to incidents.
INCIDENT_RECORD: Final = f"{JOB_CONTROLS}.incidents"
# The record that lists the restores and recoveries of a Raft group.
RESTORES_RECORD: Final = "tenure/restores"
# The prefix of the leases that the candidates of strategic elections hold.
CANDIDATE_LEASES: Final = "tenure.candidate/"
# The longest time for which a leader that steps down can be asked to stay out of the election.
STEP_DOWN_MAX_S: Final = 24 * 3600


def is_listed(name: str, prefix: bytes = b"") -> bool:
    """Return whether to show a lease in listings, watches and logs. Only their own prefix shows those of candidates."""
    return not name.startswith(CANDIDATE_LEASES) or prefix.startswith(CANDIDATE_LEASES.encode())


# By default, a closing replica keeps its node running for at most this long.
DRAIN_TIMEOUT_S: Final = 20.0
# How long a Raft node waits for an unresponsive leader. The default is that of etcd and hashicorp/raft, and lets the
# leader's process pause for a garbage collection or for its CPU limit.
ELECTION_TIMEOUT_S: Final = 1.0
ELECTION_TIMEOUT_MIN_S: Final = 0.05
ELECTION_TIMEOUT_MAX_S: Final = 60.0
# A lease should last at least this many election timeouts. An election takes up to two of them, and may begin when the
# lease is due for renewal, with less than two thirds of its time left.
LEASE_TIMEOUTS_MIN: Final = 4
