"""Mutants of the Raft node and its storage, which break a design rule or disable a fix for a pysyncobj hazard."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import Any
from unittest.mock import patch

from tenure.cluster.raft import snapshots
from tenure.cluster.raft.elections import Elections
from tenure.cluster.raft.follower import FollowerLog
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.members import Members
from tenure.cluster.raft.node import RaftNode
from tenure.cluster.raft.pysyncobj_engine import LEADER
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.storage import meta, storage
from tests.simulation.mutant import Patch, replaced
from tests.simulation.raft.variants import HAZARDS, without

# Members and votes.


def _yes(original: Any) -> Any:
    return lambda self, *args: True


@contextmanager
def wiped_votes() -> Iterator[None]:
    with patch.object(Members, "may_vote", _yes(None)), patch.object(Members, "may_campaign", _yes(None)):
        yield


def _still_the_same(original: Any) -> Any:
    def connected(self: Any, peer: Any, hello: Any) -> None:
        peer.hello = hello if peer.hello is not None else None
        original(self, peer, hello)

    return connected


@contextmanager
def earlier_ones_counted() -> Iterator[None]:
    """Count the acknowledgements that a node sent before it was wiped, by disabling both checks that prevent it."""
    with replaced(RaftNode, "_connected", _still_the_same)(), without("reset_match_index").installed():
        yield


def _forgets_its_start(original: Any) -> Any:
    def start(self: Any) -> None:
        original(self)
        self.heard_at = self._began_at = self._quiet_until = -inf

    return start


# Disks.


def _unsynced(original: Any) -> Any:
    def open_files(env: Any, disk: Any, directory: str, synced: bool, segment_bytes: int) -> Any:
        return original(env, disk, directory, False, segment_bytes)

    return open_files


def _answers_first(original: Any) -> Any:
    def acknowledge(self: Any, peer: Any, term: int, sent: float, index: int) -> None:
        self.answer(peer, sent, index, True)
        self._journal.sync(lambda: None)

    return acknowledge


def _counts_what_is_not_durable(original: Any) -> Any:
    def commit(self: Any) -> None:
        if self._engine.role != LEADER or self._runtime.stopped:
            return
        log, members = self._log, self._members
        held = sorted([peer.match for peer in members.followers if peer.voter] + [log.last[1]], reverse=True)
        if len(held) < members.majority:
            return
        index = held[members.majority - 1]
        if index > log.commit_index and log.term_at(index) == self._engine.term:
            log.commit_index = index
            log.apply()

    return commit


def _meta_unsynced(original: Any) -> Any:
    def write(disk: Any, data: bytes) -> None:
        file = disk.open(meta.NEW, create=True)
        file.truncate(0)
        file.pwrite(data, 0)
        file.close()
        disk.rename(meta.NEW, meta.NAME)

    return write


# Applying.


def _twice(original: Any) -> Any:
    def hand_over(self: Any, index: int, term: int, command: bytes) -> None:
        original(self, index, term, command)
        original(self, index, term, command)

    return hand_over


def _last_one_again(original: Any) -> Any:
    def restore(runtime: Any) -> Any:
        index, members = original(runtime)
        return index - 1, members

    return restore


PATCHES: dict[str, Patch] = {
    "wiped node counted before it has caught up": replaced(Members, "acknowledges", _yes),
    "wiped node's earlier acknowledgements counted": earlier_ones_counted,
    "wiped node votes at once": wiped_votes,
    "vote right after the start": replaced(Elections, "start", _forgets_its_start),
    "fsync skipped": replaced(storage, "_open_files", _unsynced),
    "fsync after the answer": replaced(FollowerLog, "acknowledge", _answers_first),
    "leader counts itself before its sync": replaced(Replication, "_commit", _counts_what_is_not_durable),
    "term and vote not synced": replaced(meta, "write", _meta_unsynced),
    "apply twice": replaced(RaftLog, "_apply_command", _twice),
    "last command of the snapshot applied again": replaced(snapshots, "restore", _last_one_again),
    **{f"without {hazard}": without(hazard).installed for hazard in HAZARDS},
    "without keep_matching_entries and no_rewind": without("keep_matching_entries", "no_rewind").installed,
    "without chunk_order and reject_bad_snapshot": without("chunk_order", "reject_bad_snapshot").installed,
}
