"""A kill or power failure at any disk call never loses acknowledged data or produces data that was not written."""

from __future__ import annotations

import contextlib
import errno
import random

import pytest

from tenure.cluster.storage import Durability, open_storage
from tenure.runtime.errors import CoordinationError
from tests.cluster.storage.random_history import RandomHistory, after_open
from tests.simulation.virtual.disk import Crash, SimDisk
from tests.simulation.virtual.stepped import SteppedEnv


def run_until_crash(
    history: RandomHistory | None, drive: SimDisk, seed: int, durability: Durability, steps: int
) -> RandomHistory | None:
    """Start or resume a random history, and run it until it finishes or crashes.

    Return None if the first start crashed before the storage was open.
    """
    try:
        if history is None:
            history = RandomHistory(drive, seed, durability)
        else:
            history.rng = random.Random(seed)
            history.open()
            history.check()
        history.run(steps)
        history.env.run()
    except Crash:
        pass
    return history


@pytest.mark.parametrize(("durability", "power"), [("fsync", True), ("fsync", False), ("process", False)])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.shows("I9")
def test_crash_at_any_call_loses_nothing_acknowledged(durability: Durability, power: bool, seed: int) -> None:
    script = 120
    whole = SimDisk(random.Random(seed))
    run_until_crash(None, whole, seed, durability, script)
    assert whole.calls > 40
    for call in range(1, whole.calls + 1):
        drive = SimDisk(random.Random(seed), crash_at=call)
        history = run_until_crash(None, drive, seed, durability, script)
        drive.crash_power() if power else drive.crash_process()
        drive.crash_at = 0
        again = run_until_crash(history, drive, seed + 1, durability, 15)
        assert again is not None, f"seed {seed}, crash at call {call}"
        again.close()


@pytest.mark.parametrize(("seed", "keeps_names"), [(0, False), (1, True)])
@pytest.mark.shows("U11")
def test_process_durability_opens_after_power_failure_at_any_call(seed: int, keeps_names: bool) -> None:
    """The log may be any earlier one, but the term, the vote and the snapshot are current."""
    script = 150
    whole = SimDisk(random.Random(seed))
    run_until_crash(None, whole, seed, "process", script)
    assert any(call.startswith("remove journal-") for call in whole.log)
    for call in range(1, whole.calls + 1):
        drive = SimDisk(random.Random(seed), crash_at=call)
        history = run_until_crash(None, drive, seed, "process", script)
        if keeps_names:
            drive.sync_names()
        drive.lose_unsynced()
        drive.crash_at = 0
        storage = open_storage(SteppedEnv(drive, random.Random(seed)).port, "data", "process")
        if history is not None:
            snapshot = storage.snapshots.latest()
            assert snapshot in (history.model.snapshot, *history.model.saving)
            assert storage.meta.term in [meta["term"] for meta in history.model.metas]
            # A compaction may have removed segments, although the record that it wrote to the log was lost.
            found = storage.journal[:]
            assert found in [after_open(log, snapshot)[-len(found) :] for log in history.logs], f"crash at call {call}"


@pytest.mark.parametrize("seed", range(25))
@pytest.mark.shows("I9")
def test_repeated_crashes_lose_nothing_acknowledged(seed: int) -> None:
    rng = random.Random(seed)
    drive = SimDisk(random.Random(seed))
    durability: Durability = rng.choice(("fsync", "fsync", "process"))
    history = None
    for number in range(8):
        drive.crash_at = drive.calls + rng.randint(1, 150)
        history = run_until_crash(history, drive, seed * 100 + number, durability, 80)
        if durability == "fsync" and rng.random() < 0.5:
            drive.crash_power()
        else:
            drive.crash_process()


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("durability", ["fsync", "process"])
@pytest.mark.shows("I9")
def test_error_at_any_call_is_reported_once_without_false_acknowledgment(durability: Durability, number: int) -> None:
    seed, script = 5, 60
    whole = SimDisk(random.Random(seed))
    run_until_crash(None, whole, seed, durability, script)
    for call in range(1, whole.calls + 1):
        error = OSError(number, "planned")
        drive = SimDisk(random.Random(seed), faults={call: error})
        history = None
        raised: Exception | None = None
        try:
            history = RandomHistory(drive, seed, durability)
            history.run(script)
            history.env.run()
        except (OSError, CoordinationError) as caught:
            raised = caught
        assert raised in (None, error) or "planned" in str(raised)
        if history is not None:
            history.env.run()
            assert [*history.errors, *history.snapshot_errors] in ([], [error])
        drive.crash_power() if durability == "fsync" else drive.crash_process()
        run_until_crash(history, drive, seed, durability, 15)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.shows("I9")
def test_failed_directory_sync_is_repaired_on_next_start(seed: int) -> None:
    """The node stops because of the error, restarts and runs for a while, and then loses power."""
    script = 100
    whole = SimDisk(random.Random(seed))
    run_until_crash(None, whole, seed, "fsync", script)
    for call in [number for number, entry in enumerate(whole.log, 1) if entry.startswith("syncdir")]:
        drive = SimDisk(random.Random(seed), faults={call: OSError(errno.EIO, "planned")})
        history = None
        with contextlib.suppress(OSError, CoordinationError):
            history = RandomHistory(drive, seed, "fsync")
            history.run(script)
            history.env.run()
        drive.crash_process()
        drive.crash_at = drive.calls + 25
        history = run_until_crash(history, drive, seed + 1, "fsync", 30)
        drive.crash_power()
        drive.crash_at = 0
        again = run_until_crash(history, drive, seed + 2, "fsync", 5)
        assert again is not None, f"seed {seed}, sync at call {call}"
        again.close()
