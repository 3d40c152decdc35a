"""Checks Raft's safety properties across all nodes.

- Election safety: there is at most one leader per term.
- State machine safety: no two nodes apply different commands at the same index, and each node's state matches the log.
- Leader completeness: a leader's log contains every entry that was committed in an earlier term. An entry from term 3
  may be committed as late as term 5, in which case a leader of term 4 does not need to have it.
- Log matching: if two entries have the same index and term, they are identical, and so are all entries before them.
- Majority commit: an entry is in the logs of a majority when it is committed. This is not checked in runs that change
  the membership or lose disks.
- Durability: an entry is never lost once the node that proposed it has applied it in the same term.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from tenure.cluster.protocol.codec import pack, unpack

OWN_ENTRY = -1


def unpadded(command: bytes) -> bytes:
    """Strip the padding dots from a command. The padding is meant to grow the log, not the snapshots."""
    return command.rstrip(b".")


def remember_commands(journal: Any) -> None:
    """Record the commands that a journal evicts from memory, so that the checker can still read them."""
    unload, journal.commands = journal.unload, {}

    def remembering(*args: Any) -> None:
        journal.commands.update({index: command for command, index, _ in journal.in_memory()})
        unload(*args)

    journal.unload = remembering


def full_log(journal: Any) -> list[tuple[bytes, int, int]]:
    loaded_from = journal.loaded_from
    return [
        (command if index >= loaded_from else journal.commands[index], index, term)
        for command, index, term in journal[:]
    ]


class SafetyChecker:
    """Collects safety violations in `violations`, as pairs of a rule name and a description."""

    def __init__(self, world: Any) -> None:
        self._world = world
        self.violations: list[tuple[str, str]] = []
        self.leaders: dict[int, str] = {}
        self.applied: dict[int, tuple[int, bytes]] = {}
        self.committed_in: dict[int, int] = {}
        self.acked: dict[bytes, int] = {}
        self._pending: dict[str, dict[int, tuple[int, bytes]]] = {}
        self._entries: dict[tuple[int, int], tuple[bytes, int]] = {}
        self.elections = 0
        self.restores = 0
        self.counts_holders = False

    def fail(self, rule: str, what: str) -> None:
        self.violations.append((rule, f"at {self._world.now - 1000.0:.3f} s: {what}"))

    def proposed(self, name: str, index: int, term: int, command: bytes) -> None:
        self._pending.setdefault(name, {})[index] = (term, command)

    def forget(self, name: str) -> None:
        """Discard the pending proposals of a node that crashed, because their clients will get no reply."""
        self._pending.pop(name, None)

    def was_skipped(self, name: str, indexes: range) -> None:
        """Record that a node skipped these indexes, which must therefore not contain commands."""
        for index in indexes:
            _, command = self.applied.setdefault(index, (OWN_ENTRY, b""))
            if command:
                self.fail("StateMachineSafety", f"{name} applied nothing at {index}, where {command!r} was applied")

    def was_applied(self, name: str, index: int, term: int, command: bytes) -> None:
        # The entry was committed in this term or an earlier one, because the first node to apply it is in the
        # committing leader's term or a later one.
        if index not in self.committed_in:
            self.committed_in[index] = self._world[name].raft.term
            if self.counts_holders:
                self._check_holders(index, term, command)
        known = self.applied.setdefault(index, (term, command))
        if known != (term, command):
            self.fail(
                "StateMachineSafety", f"{name} applied {command!r} of term {term} at {index}, where {known} was applied"
            )
        mine = self._pending.get(name, {}).pop(index, None)
        if mine is not None:
            if mine == (term, command):
                self.acked[unpadded(command)] = index
            elif mine[0] == term:
                self.fail("WrongAnswer", f"{name} proposed {mine} but applied {command!r} at {index}")

    def _check_holders(self, index: int, term: int, command: bytes) -> None:
        nodes = self._world.nodes.values()
        # A node that is down is assumed to have the entry.
        lacking = [node.name for node in nodes if node.alive and not _has(node.storage.journal, index, term, command)]
        if len(lacking) * 2 >= len(nodes):
            self.fail("MinorityCommit", f"{command!r} is committed at {index}, and not in the logs of {lacking}")

    def leads(self, name: str, term: int, log: Any) -> None:
        self.elections += 1
        if self.leaders.setdefault(term, name) != name:
            self.fail("ElectionSafety", f"{name} and {self.leaders[term]} lead in term {term}")
        for other in self._world.nodes.values():
            if other.alive and other.raft.term < term and other.raft.has_fresh_majority():
                self.fail(
                    "LeaseViolated",
                    f"{other.name} claims a quorum in term {other.raft.term} as {name} is elected in term {term}",
                )
        log = full_log(log)
        first, last = log[0][1], log[-1][1]
        for index, (applied_term, command) in self.applied.items():
            if applied_term == OWN_ENTRY or index <= first or self.committed_in[index] >= term:
                continue
            if index > last or log[index - first][0] != command or log[index - first][2] != applied_term:
                self.fail(
                    "LeaderCompleteness", f"{name} leads in term {term} without {command!r}, committed at {index}"
                )
                return

    def check_log(self, name: str, log: Any) -> None:
        entries = full_log(log)
        for before, (command, index, term) in itertools.pairwise(entries):
            known = self._entries.setdefault((index, term), (command, before[2]))
            if known != (command, before[2]):
                self.fail(
                    "LogMatching", f"{name} has {command!r} at {index} of term {term}, where {known[0]!r} is known"
                )
                return

    def committed_through(self, log: Any) -> int:
        """Return the index of the last command in this log that is known to be committed, or 0."""
        log = full_log(log)
        first, last = log[0][1], log[-1][1]
        for index in range(last, first, -1):
            if self.applied.get(index) == (log[index - first][2], log[index - first][0]):
                return index
        return 0

    def check_state(self, name: str, applied_index: int, commands: list[bytes]) -> None:
        expected = [
            unpadded(self.applied[index][1])
            for index in sorted(self.applied)
            if index <= applied_index and self.applied[index][1]
        ]
        if commands != expected:
            self.fail("StateDivergence", f"{name} at {applied_index} has {commands[-3:]}, should have {expected[-3:]}")

    def check_kept(self, name: str, commands: list[bytes]) -> None:
        """Check that `commands` contains every acknowledged command."""
        missing = sorted(set(self.acked) - set(commands))
        if missing:
            self.fail("AckedLost", f"{name} has committed past {missing}, which were acknowledged")


def _has(log: Any, index: int, term: int, command: bytes) -> bool:
    first, last = log[0][1], log[-1][1]
    return index <= last and (index <= first or (log[index - first][0], log[index - first][2]) == (command, term))


class BufferingLoader:
    """A ``ports.StateLoader`` that only collects the pieces."""

    def __init__(self) -> None:
        self.data = b""

    def feed(self, data: bytes) -> None:
        self.data += data

    def discard(self) -> None:
        self.data = b""


class ListMachine:
    """A ``ports.StateMachine`` whose state is the list of applied commands.

    A command that contains ``boom`` fails on every node. Setting `fails` makes the next command or restore fail once,
    on this node only.
    """

    def __init__(self, checker: SafetyChecker, name: str) -> None:
        self._checker = checker
        self._name = name
        self.commands: list[bytes] = []
        self.roles: list[tuple[bool, int, str | None]] = []
        self.tried: list[bytes] = []
        self.raft: Any = None
        self.fails = self.failed = False
        self._last = 0

    def apply(self, index: int, term: int, command: bytes) -> None:
        self.tried.append(command)
        if b"boom" in command:
            raise RuntimeError("boom")
        self.commands.append(unpadded(command))
        if self.fails:
            self.fails, self.failed = False, True
            raise RuntimeError("failed in the midst of a command")
        if self._last:
            self._checker.was_skipped(self._name, range(self._last + 1, index))
        self._last = index
        self._checker.was_applied(self._name, index, term, command)

    def estimated_bytes(self) -> int:
        return 0

    def freeze(self) -> Callable[[], bytes]:
        state = pack(self.commands)
        return lambda: state

    def loader(self, size: int) -> BufferingLoader:
        return BufferingLoader()

    def restore(self, loader: BufferingLoader) -> None:
        if self.fails:
            self.fails, self.failed = False, True
            raise ValueError("cannot be read now")
        commands = unpack(loader.data)
        if type(commands) is not list or any(type(command) is not bytes for command in commands):
            raise ValueError("not a list of commands")
        self._checker.restores += 1
        self.commands = commands
        self._last = 0

    def role_changed(self, leading: bool, term: int, leader: str | None) -> None:
        self.roles.append((leading, term, leader))
        if leading:
            self._checker.leads(self._name, term, self.raft._log.journal)
