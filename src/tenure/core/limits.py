"""The limits of arguments, on every backend. Those of raft nodes are in ``cluster/protocol/limits.py``."""

from typing import Final

# The lease table is compiled with these. A change needs a new format level.
NAME_MAX_BYTES: Final = 255
NODE_ID_MAX_BYTES: Final = 255
METADATA_MAX_BYTES: Final = 4096
ACQUIRE_ALL_MAX_NAMES: Final = 64
LEASE_MIN_MS: Final = 100
LEASE_MAX_MS: Final = 7 * 24 * 3600 * 1000
MAX_LEADERS_MAX: Final = 1024
RECORD_VALUE_MAX_BYTES: Final = 1 << 16
TOKEN_MAX: Final = (1 << 53) - 1

# A part of the metadata.
WORKER_VERSION_MAX_BYTES: Final = 64
# Lists and mappings inside each other.
METADATA_DEPTH_MAX: Final = 32
WAIT_MAX_S: Final = 30 * 24 * 3600
SCHEDULE_EVERY_MIN_MS: Final = 100
SCHEDULE_EVERY_MAX_MS: Final = 366 * 24 * 3600 * 1000
SCHEDULE_JITTER_MAX_MS: Final = 24 * 3600 * 1000

# The default for all that leads for long. Such a lease is renewed, so its length only says how long nobody leads after a crash.
RENEWED_LEASE_S: Final = 10.0

# The first page of a listing is small, because a worker that polls a queue often needs no more.
FIRST_PAGE: Final = 64

# By how much two clocks may differ in speed.
CLOCK_DRIFT: Final = 0.01
