"""Fingerprints of the Python functions that have a "twin", a compiled copy in ``ext/cluster/``.

A fingerprint is a hash of the function's syntax tree. It ignores comments, docstrings, annotations and imports, and
does not depend on the function's file or on the Python version.
"""

from __future__ import annotations

import ast
import hashlib
import inspect
import textwrap
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

from tenure.cluster.protocol.batches import header_of
from tenure.cluster.raft.follower import FollowerLog
from tenure.cluster.raft.formats import is_member_list
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.leader_transfer import LeaderTransfer
from tenure.cluster.raft.member_changes import MemberChanges
from tenure.cluster.raft.members import Members
from tenure.cluster.raft.membership import Membership
from tenure.cluster.raft.message_filter import MessageFilter
from tenure.cluster.raft.node import RaftNode
from tenure.cluster.raft.progress import Peer, SendingClock
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.raft.runtime import Runtime
from tenure.cluster.raft.snapshots import Compaction, SnapshotReceiver
from tenure.cluster.server.batcher import Batcher
from tenure.cluster.server.cluster_time import ClusterClock
from tenure.cluster.server.connections import ClientConnection, ClientConnections
from tenure.cluster.server.server import Server
from tenure.cluster.server.watches.events import EpochClock, EventHistory
from tenure.cluster.server.watches.watch_handler import WatchHandler
from tenure.cluster.storage.journal import Journal
from tenure.cluster.storage.segments import SegmentLog

STORED = Path(__file__).with_name("fingerprints.json")
COMPILED: dict[type, tuple[str, ...]] = {
    # FastPath
    RaftNode: ("_on_frame", "_receive", "_follower_answered", "_entries_applied"),
    Runtime: ("guard",),
    MessageFilter: ("is_from_current_connection", "shows_later_term", "is_from_current_term"),
    Members: ("acknowledges",),
    Replication: (
        "propose",
        "append",
        "_write_to_journal",
        "_sync",
        "_synced",
        "on_ack",
        "_acknowledged",
        "_commit",
    ),
    FollowerLog: ("on_append", "accept_leader", "acknowledge", "answer", "learn_commit", "_verified_commit_index"),
    RaftLog: ("apply", "_apply_command"),
    Peer: ("matches",),
    SendingClock: ("now",),
    Journal: ("add", "flush", "sync"),
    SegmentLog: ("append", "flush", "sync", "_start_group", "_group_done", "_drop"),
    Membership: ("join_if_admitted",),
    LeaderTransfer: ("answered",),
    MemberChanges: ("advance",),
    Compaction: ("compact_if_due",),
    SnapshotReceiver: ("drop_obsolete",),
    # FastBatches
    Server: ("_apply", "_keep_events", "_learn_cluster_id", "_answer", "_arm_sweep"),
    Batcher: ("applied", "_adjust_batch_size", "_dispatch_replies", "_release_callbacks", "kick", "_seal"),
    ClientConnection: ("received", "_feed", "_fed", "_note_size"),
    ClusterClock: ("applied", "stamp"),
    EventHistory: ("add",),
    ClientConnections: ("write",),
    EpochClock: ("compare",),
    WatchHandler: ("events_added",),
}
"""The Python methods that the twins reimplement for the common case."""
HELPERS: list[Any] = [
    header_of,
    is_member_list,
    Batcher._propose,
    ClientConnection.held,
    Replication.replicate,
    SegmentLog._write,
    vars(Batcher)["serving"].fget,
    vars(Journal)["durable_index"].fget,
    vars(RaftLog)["durable_index"].fget,
    vars(Replication)["leads"].fget,
]
"""Functions that the compiled twins inline, or skip in cases where the function would do nothing."""

_IGNORED_FIELDS = {"annotation", "returns", "type_comment", "type_params", "ctx", "kind"}


def _is_ignored(value: object) -> bool:
    is_docstring = isinstance(value, ast.Expr) and isinstance(value.value, ast.Constant)
    return is_docstring or isinstance(value, (ast.Import, ast.ImportFrom))


def _shape(value: Any, names: Mapping[str, Any]) -> Any:
    if isinstance(value, list):
        return [_shape(each, names) for each in value if not _is_ignored(each)]
    if (
        isinstance(value, ast.Attribute)
        and isinstance(value.value, ast.Name)
        and isinstance(names.get(value.value.id), ModuleType)
    ):
        return _shape(ast.Name(value.attr), names)
    if isinstance(value, ast.JoinedStr):
        # Python versions differ in whether an f-string's syntax tree contains empty string constants.
        return _shape([part for part in value.values if not isinstance(part, ast.Constant) or part.value], names)
    if isinstance(value, ast.AST):
        fields = [(name, _shape(field, names)) for name, field in ast.iter_fields(value) if name not in _IGNORED_FIELDS]
        return type(value).__name__, [(name, field) for name, field in fields if field is not None and field != []]
    return value


def fingerprint(source: str, names: Mapping[str, Any]) -> str:
    """Return the fingerprint of a function's source. `names` are the globals of its module."""
    return hashlib.sha256(ascii(_shape(ast.parse(textwrap.dedent(source)).body, names)).encode()).hexdigest()[:16]


def functions() -> list[Any]:
    return [*(vars(owner)[name] for owner, names in COMPILED.items() for name in names), *HELPERS]


def fingerprints() -> dict[str, str]:
    return {each.__qualname__: fingerprint(inspect.getsource(each), each.__globals__) for each in functions()}
