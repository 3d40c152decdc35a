"""Random sequences of storage operations, with a model of the states that a crash may leave behind."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from tenure.cluster.storage import Durability, Entry, Storage, open_storage
from tests.simulation.virtual.disk import SimDisk
from tests.simulation.virtual.stepped import SteppedEnv

SEGMENT_BYTES = 4096

Snap = tuple[int, int, bytes]


@dataclass
class Model:
    """The expected log after each step (``steps[-1]`` is the current one), and how much of the state is durable."""

    steps: list[list[Entry]] = field(default_factory=lambda: [[]])
    settled: int = 0
    metas: list[dict[str, object]] = field(default_factory=lambda: [{"term": 0, "voted_for": None, "joined": False}])
    snapshot: Snap | None = None
    saving: list[Snap] = field(default_factory=list)
    durable: list[Entry] = field(default_factory=list)

    @property
    def log(self) -> list[Entry]:
        return self.steps[-1]

    @property
    def covered(self) -> int:
        return self.snapshot[0] if self.snapshot else 0

    @property
    def saved_up_to(self) -> int:
        return max([self.covered, *(snap[0] for snap in self.saving)])

    def step(self, log: list[Entry]) -> None:
        self.steps.append(log)

    def settle(self, steps: int) -> None:
        self.settled = max(self.settled, steps)


class RandomHistory:
    """A storage and its model, driven by random operations of the kind that the Raft engine performs."""

    def __init__(self, drive: SimDisk, seed: int, durability: Durability, model: Model | None = None) -> None:
        self.drive = drive
        self.rng = random.Random(seed)
        self.durability = durability
        self.model = model or Model()
        self.errors: list[BaseException] = []
        self.snapshot_errors: list[BaseException] = []
        self._earlier_logs: list[list[Entry]] = []
        self.open()

    @property
    def logs(self) -> list[list[Entry]]:
        """Every log that the storage has had, including those before it was last opened."""
        return self._earlier_logs + self.model.steps

    def open(self) -> None:
        self.env = SteppedEnv(self.drive, self.rng)
        self.storage: Storage = open_storage(self.env.port, "data", self.durability, segment_bytes=SEGMENT_BYTES)
        self.storage.journal.on_error = self.errors.append

    def run(self, steps: int) -> None:
        for _ in range(steps):
            self.move()
            self.check_invariants()

    def check_invariants(self) -> None:
        """Check the invariants that must hold after every step."""
        journal, model = self.storage.journal, self.model
        assert journal[:] == model.log
        assert len(journal) == len(model.log)
        durable = journal.durable_index
        model.durable = [entry for entry in model.log if entry[1] <= durable]
        if self.durability == "process":
            return
        proven = model.steps[model.settled]
        common = {entry[1]: entry for entry in proven}
        # Every entry that a completed sync covered, and that is still in the log, must be reported as durable.
        for entry in model.log:
            if common.get(entry[1]) is entry:
                assert entry[1] <= durable

    def move(self) -> None:
        moves = (
            self.add,
            self.add,
            self.add,
            self.sync,
            self.sync,
            self.work,
            self.work,
            self.turn,
            self.turn,
            self.cut,
        )
        rare = (self.term, self.snapshot, self.compact, self.compact, self.install, self.second, self.reopen)
        self.rng.choice(rare if self.rng.random() < 0.15 else moves)()

    # Operations of the Raft engine.

    def add(self) -> None:
        journal, model = self.storage.journal, self.model
        for _ in range(self.rng.randint(1, 3)):
            size = self.rng.choice((0, 1, 7, 60, 300, 900, 1500))
            index = model.log[-1][1] + 1 if model.log else 1
            entry = (self.rng.randbytes(size), index, self.storage.meta.term)
            journal.add(*entry)
            model.step([*model.log, entry])

    def sync(self) -> None:
        steps = len(self.model.steps) - 1
        self.storage.journal.sync(lambda: self.model.settle(steps))

    def work(self) -> None:
        if self.env.disk_jobs:
            self.env.work()

    def turn(self) -> None:
        self.env.turn()

    def cut(self) -> None:
        """Truncate the log as after a conflict. Entries covered by a snapshot are committed, so they are
        never removed.
        """
        log = self.model.log
        uncommitted = [pos for pos, entry in enumerate(log) if entry[1] > self.model.saved_up_to and pos > 0]
        if uncommitted:
            pos = self.rng.choice(uncommitted)
            self.storage.journal.deleteEntriesFrom(pos)
            self.model.step(log[:pos])

    def term(self) -> None:
        term = self.storage.meta.term + 1
        vote = self.rng.choice((None, "a", "b"))
        self.model.metas.append({"term": term, "voted_for": vote, "joined": True})
        self.storage.meta.save(term=term, voted_for=vote, joined=True)
        del self.model.metas[:-1]

    def snapshot(self) -> None:
        log = [entry for entry in self.model.log if entry[1] >= self.model.saved_up_to]
        if log:
            _, index, term = self.rng.choice(log)
            self._save((index, term, self.rng.randbytes(self.rng.choice((0, 100, 3000)))), None)

    def install(self) -> None:
        """Install a leader's snapshot that is ahead of this log, and reset the log once the snapshot is durable."""
        model = self.model
        index = (model.log[-1][1] if model.log else 0) + self.rng.randint(2, 9)
        term = self.storage.meta.term
        if not model.saving:
            self._save(
                (index, term, b"from the leader %d" % index), [(b"before", index - 1, term), (b"last", index, term)]
            )

    def _save(self, snap: Snap, reset_to: list[Entry] | None) -> None:
        model = self.model
        model.saving.append(snap)

        def done(error: BaseException | None) -> None:
            if error is not None:
                # The snapshot stays in `saving`, because it may still exist after a restart if only its last step
                # failed.
                self.snapshot_errors.append(error)
                return
            model.saving.remove(snap)
            if snap[0] > model.covered:
                model.snapshot = snap
            if reset_to is not None and not holds(model.log, snap):
                self.storage.journal.reset(reset_to)
                model.step(reset_to)

        self.storage.snapshots.save(*snap, done)

    def compact(self) -> None:
        """Drop some of the entries that the snapshot covers, always keeping the entry at its index."""
        log = self.model.log
        covered = [pos for pos, entry in enumerate(log) if entry[1] <= self.model.covered]
        if covered:
            pos = self.rng.choice(covered)
            self.storage.journal.deleteEntriesTo(pos)
            if pos:
                self.model.step(log[pos:])

    def second(self) -> None:
        self.storage.journal.onOneSecondTimer()

    def reopen(self) -> None:
        self.close()
        self.open()
        self.check()

    def close(self) -> None:
        self.storage.close()
        if not self.drive.faults:
            self.model.settle(len(self.model.steps) - 1)

    # Checks after a restart.

    def check(self) -> None:
        """Check that the reopened storage matches some state since the last completed sync, and reset the
        model to it.
        """
        storage, model = self.storage, self.model
        meta: dict[str, object] = {
            "term": storage.meta.term,
            "voted_for": storage.meta.voted_for,
            "joined": storage.meta.joined,
        }
        assert meta in model.metas
        snapshot = storage.snapshots.latest()
        assert snapshot in (model.snapshot, *model.saving)
        assert storage.snapshots.index == (snapshot[0] if snapshot else 0) >= model.covered
        found = storage.journal[:]
        allowed = [after_open(log, snapshot) for log in model.steps[model.settled :]]
        assert found in allowed, f"{brief(found)} is none of {[brief(log) for log in allowed]}"
        # Entries up to ``durable_index`` must survive, unless a later step or the snapshot removed them.
        for entry in [entry for entry in model.durable if entry not in found]:
            assert any(
                entry not in log and after_open(log, snapshot) == found for log in model.steps[model.settled :]
            ) or (snapshot is not None and found[0][1] >= min(entry[1], snapshot[0]))
        assert storage.journal.durable_index == (found[-1][1] if found else 0)
        self._earlier_logs += model.steps
        self.model = Model([found], metas=[meta], snapshot=snapshot)


def after_open(log: list[Entry], snapshot: Snap | None) -> list[Entry]:
    """Return the log that is expected after opening. A log that does not reach the snapshot is reset to start there."""
    if snapshot is None:
        return log
    index, term, _ = snapshot
    if log and log[0][1] > index:
        return log
    return log if holds(log, snapshot) else [(b"", index, term)]


def holds(log: list[Entry], snapshot: Snap) -> bool:
    """Return whether the log contains the entry at the snapshot's index and term."""
    return any(entry[1:] == snapshot[:2] for entry in log)


def brief(log: list[Entry]) -> str:
    return f"{log[0][1:]}..{log[-1][1:]}" if log else "nothing"
