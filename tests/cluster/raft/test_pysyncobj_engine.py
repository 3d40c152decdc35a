"""The pysyncobj integration: the pinned version, the private names used, and isolation within one process."""

from __future__ import annotations

import re
import subprocess
import sys
import threading
from pathlib import Path

import pysyncobj.syncobj  # type: ignore[import-untyped]
import pytest

from tenure.cluster.raft import RaftNode, pysyncobj_engine
from tests.simulation.raft.lab import World
from tests.simulation.raft.run import play


@pytest.mark.shows("R14")
def test_other_pysyncobj_version_is_rejected() -> None:
    real = pysyncobj.syncobj.SyncObj
    pysyncobj_engine.check("0.3.17", real)
    with pytest.raises(ImportError, match=r"requires pysyncobj 0\.3\.17, but 0\.3\.18 is installed"):
        pysyncobj_engine.check("0.3.18", real)

    class Renamed:
        def __init__(self) -> None:
            self._SyncObj__raftState = 0

    with pytest.raises(ImportError, match="_SyncObj__setCurrentTerm"):
        pysyncobj_engine.check("0.3.17", Renamed)


@pytest.mark.shows("R14")
def test_each_private_name_appears_once_in_one_file() -> None:
    folder = Path(pysyncobj_engine.__file__).parent
    used = {file.name: re.findall(r"_SyncObj__\w+", file.read_text(encoding="utf-8")) for file in folder.glob("*.py")}
    names = used.pop("pysyncobj_engine.py")
    assert len(names) == len(set(names)) > 10
    assert not any(used.values())


@pytest.mark.shows("R13")
def test_nodes_in_one_process_have_separate_clock_journal_and_settings() -> None:
    one = World("ABC")
    other = World("ABC", election_min_s=1.0)
    other.now = 90_000.0
    one.form("A")
    other.now += 3.0
    other.form("B")
    assert one["A"].raft._engine._SyncObj__conf.raftMinTimeout == 0.3
    assert other["A"].raft._engine._SyncObj__conf.raftMinTimeout == 1.0
    assert one["A"].raft._engine._SyncObj__raftLog is one["A"].storage.journal
    assert other["A"].raft._engine._SyncObj__raftLog is other["A"].storage.journal
    assert one["C"].raft._engine.election_deadline < 1100.0
    assert other["C"].raft._engine.election_deadline > 90_000.0


@pytest.mark.shows("R13")
def test_application_use_of_pysyncobj_is_unaffected() -> None:
    World("ABC").form("A")
    journal = pysyncobj.syncobj.createJournal(None)
    assert type(journal).__name__ == "MemoryJournal"
    assert abs(pysyncobj.syncobj.monotonicTime() - pysyncobj.monotonic.monotonic()) < 60.0


@pytest.mark.shows("R13")
def test_nodes_on_different_threads_are_isolated() -> None:
    clocks = {"one": 10.0, "two": 20.0}
    seen: dict[str, set[float]] = {"one": set(), "two": set()}
    barrier = threading.Barrier(2)

    def read_clock(name: str) -> None:
        for _ in range(200):
            barrier.wait()
            pysyncobj_engine.run_in_engine(
                None, lambda: clocks[name], lambda: seen[name].add(pysyncobj.syncobj.monotonicTime())
            )

    threads = [threading.Thread(target=read_clock, args=(name,)) for name in clocks]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert seen == {"one": {10.0}, "two": {20.0}}


def test_pysyncobj_is_imported_lazily() -> None:
    code = (
        "import tenure.cluster.raft as r, sys; print('pysyncobj' in sys.modules); "
        "r.RaftNode; print('pysyncobj' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["False", "True"]
    with pytest.raises(AttributeError, match="Nothing"):
        _ = __import__("tenure.cluster.raft", fromlist=["x"]).Nothing
    assert isinstance(RaftNode, type)


def table_of_methods() -> dict[str, str]:
    """Return the category of each method (stock, wrapped, ours or never) from ``docs/internals/raft.md``."""
    text = (Path(__file__).resolve().parents[3] / "docs/internals/raft.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| ((?:`\w+`(?:, )?)+) \| (stock|wrapped|ours|never) \|", text, re.MULTILINE)
    return {name: kind for names, kind in rows for name in re.findall(r"`(\w+)`", names)}


@pytest.mark.shows("R14")
def test_docs_list_every_engine_method() -> None:
    members = vars(pysyncobj.syncobj.SyncObj)
    methods = {name for name, value in members.items() if callable(value) or isinstance(value, property)}
    assert set(table_of_methods()) == methods


def test_overridden_methods_match_docs() -> None:
    ours = {name for name, kind in table_of_methods().items() if kind == "ours"}
    released = pysyncobj.syncobj.SyncObj
    overridden = {
        name
        for name in table_of_methods()
        if getattr(pysyncobj_engine.PysyncobjEngine, name) is not getattr(released, name)
    }
    assert overridden - ours == {"__init__"}
    assert ours <= overridden


def test_methods_documented_as_unused_are_never_called(monkeypatch: pytest.MonkeyPatch) -> None:
    ran: list[str] = []

    def trap(name: str) -> object:
        def never(self: object, *args: object, **kwargs: object) -> None:
            ran.append(name)

        return never

    for name, kind in table_of_methods().items():
        if kind == "never":
            monkeypatch.setattr(pysyncobj.syncobj.SyncObj, name, trap(name))
    for seed in range(3):
        play("storm", seed)
    assert ran == []
