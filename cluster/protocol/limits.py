"""The limits of raft nodes. Those of arguments are in ``tenure.core.limits``.

Those of the replicated format are compiled into the lease table: build it again after a change.
"""

from typing import Final

# The handshake and the frames. Sides with different versions refuse each other.
PROTOCOL_VERSION: Final = 2
# What is stored and sent inside the frames. A release reads all levels up to its own, and a new raft group begins with the first.
FIRST_FORMAT_LEVEL: Final = 1
FORMAT_LEVEL: Final = 1
FORMAT_LEVEL_MAX: Final = 255

# Of the replicated format: changing one needs a new format level.
SWEEP_MAX_PER_BATCH: Final = 1024
LEASES_MAX: Final = 1 << 24
LEASES_TEXT_MAX_BYTES: Final = 1 << 31
SESSIONS_MAX: Final = 1 << 20
RECORDS_MAX: Final = 1 << 20
RECORDS_MAX_BYTES: Final = 1 << 26
RECORD_WRITES_KEPT: Final = 1 << 16
CANDIDATE_INFO_MAX_BYTES: Final = 4096
CANDIDATES_PER_NAME_MAX: Final = 1024
CANDIDATES_MAX: Final = 1 << 16
CANDIDATES_MAX_BYTES: Final = 1 << 26
STAMP_MAX_MS: Final = 1 << 53
# More events than will ever happen.
EVENT_MAX: Final = 1 << 62
WALL_MAX_MS: Final = (1 << 32) * 1000 - 1
# The first token of a group is the second in which it was formed, shifted by this.
TOKENS_PER_SECOND_BITS: Final = 21

# Of clients: the first bytes of all ids that a client makes are those of its own id. No answer may show them to another client.
CLIENT_KEY_BYTES: Final = 8

# Of one node.
FRAME_MAX_BYTES: Final = 1 << 20
# A page of leases, or all holders of one name, with the longest metadata.
REPLY_MAX_BYTES: Final = 8 << 20
INPUT_BUFFER_MAX_BYTES: Final = 16 << 20
PEER_FRAME_MAX_BYTES: Final = 8 << 20
# Twice the longest names of all possible members.
HANDSHAKE_MAX_BYTES: Final = 12 << 10
HANDSHAKE_TIMEOUT_S: Final = 5.0
# Before TLS is established: mostly certificate chains.
TLS_HANDSHAKE_MAX_BYTES: Final = 32 << 10
# For all clients of a node together: replies that they have not read, and requests that are incomplete or wait for their turn.
CLIENTS_OUTPUT_MAX_BYTES: Final = 64 << 20
CLIENTS_INPUT_MAX_BYTES: Final = 48 << 20
CONNECTIONS_MAX: Final = 10_000
UNAUTHENTICATED_MAX: Final = 1_000
REQUESTS_QUEUED_MAX: Final = 262_144
WAITERS_MAX: Final = 100_000
# Names of those who wait in line, in the state of a name and for each name in a listing.
WAITERS_SHOWN_MAX: Final = 100
WAITERS_LISTED_MAX: Final = 5
WAITERS_MAX_BYTES: Final = 64 << 20
# Acquisitions whose refusal waits for older operations.
REFUSALS_QUEUED_MAX_BYTES: Final = 16 << 20
# Leases that every node must check for queued ACQUIRE_ALL operations: about 30 ms.
SET_LOOKS_QUEUED_MAX: Final = 1 << 20
# If all sessions end together, every node removes them in one batch: about 80 ms.
SESSIONS_SERVED_MAX: Final = 100_000
# A client has one for each lease time that it uses with auto_extend.
SESSIONS_PER_CONNECTION_MAX: Final = 1_000
OUTPUT_BUFFER_MAX_BYTES: Final = 16 << 20
PEER_OUTPUT_BUFFER_MAX_BYTES: Final = 64 << 20
BATCH_MAX_OPS: Final = 10_000
BATCH_MAX_BYTES: Final = 1 << 20
LEASES_PAGE_MAX: Final = 1_000
PAGES_QUEUED_MAX: Final = 1_000
# Small, so that the renewal of a lease waits for at most four batches of records.
RECORD_WRITES_QUEUED_MAX_BYTES: Final = 4 << 20
# A page ends with the value that reaches this.
RECORDS_PAGE_MAX_BYTES: Final = 1 << 20
RECORD_CHANGES_KEPT: Final = 1 << 16
RECORD_REPLIES_UNSENT_MAX_BYTES: Final = 4 << 20
CANDIDATE_REPLIES_UNSENT_MAX_BYTES: Final = 4 << 20
BACKUPS_MAX: Final = 1
BACKUP_PIECE_BYTES: Final = 1 << 20
# The newest events that a node keeps for watchers, including overhead.
EVENTS_KEPT_MAX_BYTES: Final = 8 << 20
EVENTS_PAGE_MAX: Final = 500
WATCHERS_MAX: Final = 10_000
WAITER_UNHEARD_S: Final = 2.0
PEERS_MAX: Final = 15
MEMBERS_MAX: Final = 15

# Timing of the raft group, in seconds.
ELECTION_TIMEOUT_MIN_S: Final = 0.3
ELECTION_TIMEOUT_MAX_S: Final = 0.6
HEARTBEAT_S: Final = 0.075
