"""A member restarts without the last entry that it acknowledged (R15), and must not be counted as having that entry.

This happens after a power failure with ``durability="process"``, or when the last records on disk are corrupted in a
way that looks like a torn write.
"""

from __future__ import annotations

import pytest

from tests.simulation.raft.lab import World
from tests.simulation.raft.variants import UNMODIFIED, Variant, without

pytestmark = pytest.mark.usefixtures("both_paths")


def forget_last_record(w: World, name: str) -> None:
    """Corrupt the end of a stopped node's journal, as a torn write would."""
    drive = w[name].drive
    file = [each for each in drive.files() if each.startswith("journal")][-1]
    data = bytearray(drive.files()[file])
    end = len(bytes(data).rstrip(b"\0"))
    data[end - 3 : end] = bytes(3)
    drive.set_file(file, bytes(data))


def one_of_two_forgets(variant: Variant) -> tuple[World, int]:
    """One of three nodes is down, and the remaining follower has lost the end of its log.

    Return the group and the number of messages that were sent to this follower in five seconds.
    """
    w = World("ABC", variant)
    w.form("A")
    for i in range(5):
        w.propose("A", f"x{i}")
    w.heartbeat("A", "BC")
    w.kill("B")
    w.kill("C")
    forget_last_record(w, "B")
    before = w["B"].last
    w.restart("B", "A")
    assert w["B"].last == before - 1
    sent = 0
    w.propose("A", "later")
    for _ in range(100):
        w.tick("A", 0.05)
        for _ in range(5):
            sent += len(w.pending("A", "B"))
            w.deliver_all("A", "B")
            w.work("B")
            w.deliver_all("B", "A")
    assert not w.checker.violations
    return w, sent


def test_lost_last_entry_is_resent() -> None:
    w, sent = one_of_two_forgets(UNMODIFIED)
    assert b"later" in w.checker.acked
    assert w["B"].last == w["A"].last
    assert sent < 150, "almost all messages are heartbeats"


def test_group_stalls_if_match_index_is_not_reset() -> None:
    w, sent = one_of_two_forgets(without("reset_match_index"))
    assert b"later" not in w.checker.acked
    assert w["A"].raft.is_leader, "the rejections count as contact with a quorum"
    assert sent > 400


def commit_after_follower_lost_entry(variant: Variant) -> list[tuple[str, str]]:
    """The leader's disk is slow. By the time its sync completes, the follower has lost the entry that it
    acknowledged.
    """

    class Synced(World):
        durability = "fsync"

    w = Synced("ABC", variant)
    for name in "ABC":
        w.work(name)
    w.form("A")
    for name in "ABC":
        w.work(name)
    w.heartbeat("A", "BC")
    w.cut("A", "C")
    w.cut("B", "C")
    w.propose("A", "xx")
    w.deliver_all("A", "B")
    w.work("B")
    w.deliver_all("B", "A")
    assert b"xx" not in w.checker.acked
    w.kill("B", power=True)
    forget_last_record(w, "B")
    w.restart("B", "A")
    w.work("A")
    w.kill("A")
    w.link("B", "C")
    w.elect("B", "C")
    w.propose("B", "yy")
    for _ in range(6):
        w.tick("B", 0.08)
        w.deliver_all("B", "C")
        w.work("C")
        w.deliver_all("C", "B")
        w.work("B")
    assert b"yy" in w.checker.acked
    w.checker.check_kept("B", w["B"].machine.commands)
    return w.checker.violations


@pytest.mark.shows("I9")
def test_lost_entry_does_not_count_toward_commit() -> None:
    assert commit_after_follower_lost_entry(UNMODIFIED) == []
    rules = {rule for rule, _ in commit_after_follower_lost_entry(without("reset_match_index"))}
    assert "AckedLost" in rules
