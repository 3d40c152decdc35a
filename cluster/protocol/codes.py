"""The numeric codes of operations, reply statuses, events and push messages. See docs/internals/protocol.md."""

from enum import IntEnum
from typing import Final


class Op(IntEnum):
    """Operation codes. Codes below 64 are written to the Raft log; the others are handled by the node directly."""

    ACQUIRE = 1
    ACQUIRE_ALL = 2
    EXTEND = 3
    SESSION_RENEW = 4
    RELEASE = 5
    ABANDON = 6
    REVOKE = 7
    EPOCH = 8
    RAISE_LEVEL = 9
    TICK = 10
    INIT = 11
    SESSION_OPEN = 12
    CHECK = 13
    RECORD_PUT = 14
    RECORD_DELETE = 15
    RECORD_PUT_INDEXED = 23
    RESTORE = 31

    PING = 64
    STATE = 65
    LEASES = 66
    STATUS = 67
    WAIT = 68
    CANCEL = 69
    TRANSFER = 70
    MEMBER_ADD = 71
    MEMBER_REMOVE = 72
    MEMBERS = 73
    REVOKE_TOKEN = 74
    RECORD_GET = 80
    WATCH = 82
    EVENTS = 83
    BACKUP = 84
    RECORDS = 86
    RECORD_WATCH = 87
    OFFER = 89
    REPLICAS = 90
    RESIZE = 91
    LEAVE = 92
    RECOVER = 93
    TAKE = 94
    INDEXED = 95
    QUEUES = 96


class Status(IntEnum):
    """The first element of every reply. Codes below 32 come from the lease table, and the others from the server."""

    OK = 0
    HELD = 1
    NOT_HELD = 2
    SESSION_ENDED = 3
    NOT_YET = 4
    WRONG_EPOCH = 5
    INVALID = 6
    LIMIT = 7
    REVOKED = 8
    FENCED = 9
    VERSION_DIFFERS = 10
    FORGOTTEN = 11

    NOT_LEADER = 32
    OVERLOADED = 33
    BAD_REQUEST = 34
    STALE_EPOCH = 35
    CLOSING = 36
    CANCELLED = 37
    UNSURE = 38
    REFUSED = 39


class LimitCode(IntEnum):
    """Identifies the limit in a ``Status.LIMIT`` reply. The names match the constants in ``limits``."""

    LEASES_MAX = 1
    SESSIONS_MAX = 2
    TOKEN_MAX = 3
    LEASES_TEXT_MAX_BYTES = 4
    RECORDS_MAX = 5
    RECORDS_MAX_BYTES = 6


class Event(IntEnum):
    GRANTED = 1
    RELEASED = 2
    EXPIRED = 3
    REVOKED = 4
    FREED = 5
    VACATED = 6
    ABANDONED = 7
    EXTENDED = 8


class Push(IntEnum):
    LEADER = 1
    REVOKED = 2
    MEMBERS = 3
    DRAINING = 4
    WAKE = 5


# A closing node connects to its peers with a client id that starts with this prefix. See ``drain.py``.
CLOSING_NODE_PREFIX: Final = b"closing:"

# The roles of the members in a node's status. The other rows are nodes that are joining or leaving, and spares.
VOTING_ROLES: Final = ("leader", "follower", "candidate")


class RowFlag(IntEnum):
    REVOKED = 1
    DEAD = 2
