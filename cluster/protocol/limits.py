"""The resource limits of Raft nodes. Limits on arguments are in ``tenure.core.limits``.

The limits of the replicated format are compiled into the lease table, so rebuild the extensions after changing one.
"""

from typing import Final

# The version of the handshake and framing. Two sides with different versions cannot connect.
PROTOCOL_VERSION: Final = 6
# The format level is the version of the stored and replicated data. A release can read every level up to its own, and a
# new Raft group starts at the first level.
FIRST_FORMAT_LEVEL: Final = 1
FORMAT_LEVEL: Final = 1
FORMAT_LEVEL_MAX: Final = 255

# Limits of the replicated format. Changing one requires a new format level.
SWEEP_MAX_PER_BATCH: Final = 1024
LEASES_MAX: Final = 1 << 24
LEASES_TEXT_MAX_BYTES: Final = 1 << 31
SESSIONS_MAX: Final = 1 << 20
RECORDS_MAX: Final = 1 << 22
RECORDS_MAX_BYTES: Final = 1 << 28
# What a record's position counts toward RECORDS_MAX_BYTES. The name of each queue counts once.
POSITION_BYTES: Final = 16
RECORD_WRITES_KEPT: Final = 1 << 16
STAMP_MAX_MS: Final = 1 << 53
# An upper bound for event sequence numbers, which will never be reached.
EVENT_MAX: Final = 1 << 62
WALL_MAX_MS: Final = (1 << 32) * 1000 - 1
# A Raft group's first fencing token is the Unix time at which it was formed, shifted left by this many bits.
TOKENS_PER_SECOND_BITS: Final = 21

# Limits of a single node.
FRAME_MAX_BYTES: Final = 1 << 20
# Large enough for a page of leases, or for all holders of one name, with maximum-size metadata.
REPLY_MAX_BYTES: Final = 8 << 20
INPUT_BUFFER_MAX_BYTES: Final = 16 << 20
PEER_FRAME_MAX_BYTES: Final = 8 << 20
# Large enough to list the maximum number of members twice, with maximum-length addresses.
HANDSHAKE_MAX_BYTES: Final = 12 << 10
# A TLS handshake needs the GIL dozens of times, which takes seconds beside the busy threads of a small container.
HANDSHAKE_TIMEOUT_S: Final = 10.0
# The limit on data received during the TLS handshake, which consists mostly of certificate chains.
TLS_HANDSHAKE_MAX_BYTES: Final = 32 << 10
# The limit on TLS records before the other side has authenticated. An honest one needs about ten.
TLS_HANDSHAKE_MAX_RECORDS: Final = 32
# Both handshakes have their own limits. This one applies to data that waits for its step, and to TLS padding.
UNAUTHENTICATED_MAX_BYTES: Final = TLS_HANDSHAKE_MAX_BYTES + 2 * HANDSHAKE_MAX_BYTES
# Buffer limits for all clients of a node combined. Output is unread replies; input is incomplete or queued requests.
CLIENTS_OUTPUT_MAX_BYTES: Final = 64 << 20
CLIENTS_INPUT_MAX_BYTES: Final = 48 << 20
CONNECTIONS_MAX: Final = 10_000
UNAUTHENTICATED_MAX: Final = 1_000
# The limit on open files that a node's own process asks for. The remainder is for its files, its peers and a reserve.
DESCRIPTORS_WANTED: Final = CONNECTIONS_MAX + UNAUTHENTICATED_MAX + 512
REQUESTS_QUEUED_MAX: Final = 262_144
WAITERS_MAX: Final = 100_000
# The maximum number of waiters whose node ids are returned: for a single lease name, and per name in a listing.
WAITERS_SHOWN_MAX: Final = 100
WAITERS_LISTED_MAX: Final = 5
WAITERS_MAX_BYTES: Final = 64 << 20
# The maximum total size of rejected acquisitions whose replies are queued behind earlier operations.
REFUSALS_QUEUED_MAX_BYTES: Final = 16 << 20
# The maximum number of lease lookups for all queued ACQUIRE_ALL operations. This many take a node about 30 ms.
SET_LOOKUPS_QUEUED_MAX: Final = 1 << 20
# If this many sessions expire together, each node needs about 80 ms to remove them in one batch.
SESSIONS_SERVED_MAX: Final = 100_000
# A client opens one session for each lease time that it uses with auto_extend.
SESSIONS_PER_CONNECTION_MAX: Final = 1_000
OUTPUT_BUFFER_MAX_BYTES: Final = 16 << 20
PEER_OUTPUT_BUFFER_MAX_BYTES: Final = 64 << 20
BATCH_MAX_OPS: Final = 10_000
BATCH_MAX_BYTES: Final = 1 << 20
LEASES_PAGE_MAX: Final = 1_000
PAGES_QUEUED_MAX: Final = 1_000
# Kept small, so that a lease renewal waits behind at most four batches of record writes.
RECORD_WRITES_QUEUED_MAX_BYTES: Final = 4 << 20
# A page of records is complete once its values reach this total size.
RECORDS_PAGE_MAX_BYTES: Final = 1 << 20
QUEUES_PAGE_MAX: Final = 1_000
# Beyond these limits, the oldest reservation or place on a waiting list is dropped. Both are only hints.
RESERVATIONS_MAX: Final = 1 << 16
WAITING_PLACES_MAX: Final = 1 << 17
RECORD_CHANGES_KEPT: Final = 1 << 16
RECORD_REPLIES_UNSENT_MAX_BYTES: Final = 4 << 20
BACKUPS_MAX: Final = 1
BACKUP_PIECE_BYTES: Final = 1 << 20
# The memory limit, including overhead, for the recent events that a node keeps for watchers.
EVENTS_KEPT_MAX_BYTES: Final = 8 << 20
EVENTS_PAGE_MAX: Final = 500
WATCHERS_MAX: Final = 10_000
WAITER_SILENCE_MAX_S: Final = 2.0
PEERS_MAX: Final = 15
MEMBERS_MAX: Final = 15
VOTER_COUNTS: Final = (3, 5, 7)
# How many earlier cluster ids a recovered group remembers.
PREDECESSORS_MAX: Final = 32

# The Raft group has had no leader for longer than any ordinary election takes, so clients and nodes log a warning.
NO_LEADER_WARNING_S: Final = 12.0
