"""Today's code opens what each release has stored, finds all of it, and finishes the open work without repeating any.

The data is years old, and gets older. So the finished runs are checked before a worker starts, which may delete them.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cli.main import run as run_command
from tenure.electors.reports.editing import forget_election
from tenure.electors.reports.status import read_elections
from tenure.runtime.steps import without_loop
from tests.formats.data_sets import servers
from tests.formats.data_sets.files import HOME, KINDS, URLS, WRITTEN, directory_of, unpack
from tests.formats.data_sets.shop import ERROR, METADATA, MIGRATION, ORDER, Plan, Shop, receipt_for
from tests.support import eventually
from tests.support.project_files import ROOT
from tests.support.released import EARLIER_FORMATS, RELEASED

LEASE_S = 10
PATIENCE_S = 40
COMMITS = sorted({path.parent.name for path in HOME.glob("*/*.zip")})
DATA_SETS = [
    pytest.param((commit, kind), id=f"{commit}-{kind}", marks=() if kind in servers.SERVERS else pytest.mark.quick)
    for commit in COMMITS
    for kind in KINDS
]


@pytest.fixture(params=DATA_SETS)
def kind(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Unpack a data set into the working directory, and return its kind."""
    commit, kind = request.param
    unpack(commit, kind, tmp_path)
    monkeypatch.chdir(tmp_path)
    return str(kind)


@pytest.fixture
def coordinator(kind: str) -> Iterator[tenure.Coordinator]:
    with ExitStack() as stack:
        if kind == "backup":
            restore = ["snapshot", "restore", "backup", "--listen", URLS[kind], "--single", "--data-dir=raft"]
            assert run_command(restore, prog="tenure") == 0
        if kind in servers.SERVERS:
            server = stack.enter_context(servers.SERVERS[kind]().running())
            servers.restore(server, Path("dump").read_text(encoding="utf-8"))
            opened = tenure.connect(servers.url_of(server))
        elif kind == "sqlite":
            opened = tenure.connect(URLS[kind])
        else:
            opened = tenure.join(URLS[kind], single=True, data_dir="raft")
        yield stack.enter_context(opened)


def test_data_set_is_whole_and_its_work_goes_on(kind: str, coordinator: tenure.Coordinator) -> None:
    facts = json.loads(Path("facts.json").read_text())
    check_records(coordinator, facts)
    check_runs(coordinator, facts)
    check_schedules(coordinator, facts)
    check_leases(coordinator, facts, kind)
    check_elections(coordinator, facts)
    if kind == "backup" or kind in servers.SERVERS:
        # The data is in another group or database now, so its work is held until an operator answers.
        eventually(coordinator.jobs.incident, PATIENCE_S)
        coordinator.jobs.answer_incident("nothing_lost")
    shop = Shop(coordinator, LEASE_S)
    finish_runs(coordinator, shop, facts)
    continue_schedules(coordinator, shop, facts)


@pytest.mark.quick
@pytest.mark.parametrize("commit", COMMITS)
def test_lease_in_a_store_is_still_held_after_a_quick_upgrade(
    commit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack(commit, "sqlite", tmp_path)
    monkeypatch.chdir(tmp_path)
    offset_s = WRITTEN.timestamp() + 3600 - time.time()
    monkeypatch.setattr(time, "time", lambda now=time.time: now() + offset_s)
    with tenure.connect(URLS["sqlite"]) as coordinator:
        check_held(coordinator, json.loads(Path("facts.json").read_text()))


def check_held(coordinator: tenure.Coordinator, facts: Any) -> None:
    (held,) = coordinator.leases("held")
    assert (held.token, held.node_id, held.metadata) == (facts["held"], "second", METADATA)
    assert coordinator.acquire("held") is None


def check_records(coordinator: tenure.Coordinator, facts: Any) -> None:
    for key, (value, version, token) in facts["records"].items():
        assert coordinator.records.get(key) == tenure.types.Record(bytes.fromhex(value), version, token)
    gate = tenure.MigrationGate(coordinator, allow_ephemeral=True)
    assert gate.run(MIGRATION, lambda: None) == tenure.recipes.AlreadyApplied(MIGRATION)


def argument_of(id: str) -> object:
    return Plan.PRO if id == "enum" else ORDER


def check_runs(coordinator: tenure.Coordinator, facts: Any) -> None:
    keys = {(id, step): key for id, step, key in facts["calls"]}
    for job, id, state in facts["runs"]:
        run = coordinator.jobs.run(job, id)
        # A run is shown as ready once the lease of its dead worker has expired.
        assert run.state == state or (state, run.state) == ("running", "ready"), run
        assert list(run.args or ()) == [argument_of(id)], run
        assert {each.name: each.key for each in run.steps} == {step: keys[of, step] for of, step in keys if of == id}
        if (id, "charge") in keys:
            assert run.steps[0].result == receipt_for(argument_of(id)), run
    assert ERROR in str(coordinator.jobs.run("orders", "failed").error)
    assert not coordinator.jobs.submit("orders", "done", ORDER)


def check_schedules(coordinator: tenure.Coordinator, facts: Any) -> None:
    history = coordinator.jobs.state("prices").runs
    assert sorted(each.due.isoformat() for each in history) == facts["dues"]["prices"]
    assert coordinator.jobs.state("paused").paused


def check_leases(coordinator: tenure.Coordinator, facts: Any, kind: str) -> None:
    with tenure.Lock(coordinator, "released", wait_time=PATIENCE_S) as lease:
        assert lease.token > facts["released"]
        _, version, _ = facts["records"]["fenced"]
        coordinator.records.put("fenced", b"offset 18", lease=lease, expected_version=version)
    if kind == "raft":
        # Only a Raft group's time stands still while it is down.
        check_held(coordinator, facts)
    else:
        with tenure.Lock(coordinator, "held", wait_time=PATIENCE_S) as lease:
            assert lease.token > facts["held"]


def check_elections(coordinator: tenure.Coordinator, facts: Any) -> None:
    """``retired`` is in the archive, and ``broken`` is in the report of a process that has crashed."""
    elections = {each.name: each for each in without_loop(read_elections(coordinator))}
    assert {name: each.kind for name, each in elections.items()} == facts["elections"]
    assert (elections["retired"].state, elections["broken"].state) == ("stopped", "dead")
    for name, node_id in (("retired", "first"), ("broken", "second")):
        error = elections[name].last_error
        assert error is not None
        assert (error.node_id, error.message) == (node_id, f"RuntimeError: {ERROR}")
    assert ("broken", "failing") in {(each.subject, each.kind) for each in coordinator.problems()}
    # This rewrites the archive.
    without_loop(forget_election(coordinator, "broken"))
    assert {each.name for each in without_loop(read_elections(coordinator))} == elections.keys() - {"broken"}


def finish_runs(coordinator: tenure.Coordinator, shop: Shop, facts: Any) -> None:
    coordinator.jobs.retry("orders", "failed")
    coordinator.jobs.resolve("orders", "in_doubt", done=True, result=None)
    unfinished = {id: job for job, id, state in facts["runs"] if state not in ("done", "cancelled")}
    unfinished |= dict.fromkeys(facts.get("outbox", ()), "orders")
    with shop.orders, shop.exports:
        # A run in the outbox has no state before a worker has moved it.
        eventually(lambda: shop.shipped.keys() >= unfinished.keys(), PATIENCE_S, "every open run has got to its end")
        eventually(lambda: all(coordinator.jobs.run(job, id).state == "done" for id, job in unfinished.items()), 30)
    assert shop.shipped == {id: (argument_of(id), receipt_for(argument_of(id))) for id in unfinished}

    calls = Counter((id, step) for id, step, _ in facts["calls"] + shop.calls)
    expected = {(id, step): 1 for id in ("done", *unfinished) for step in ("charge", "ship")}
    # The crash has interrupted one call, which is made again with the same key.
    assert calls == expected | {("cancelled", "charge"): 1, ("running", "ship"): 2}
    assert len({key for id, step, key in facts["calls"] + shop.calls if (id, step) == ("running", "ship")}) == 1
    assert not coordinator.jobs.duplicates()


def continue_schedules(coordinator: tenure.Coordinator, shop: Shop, facts: Any) -> None:
    prices, yearly, paused = shop.schedules
    with paused, prices, yearly:
        eventually(lambda: shop.dues["prices"] and shop.dues["yearly"], PATIENCE_S)
    assert min(shop.dues["prices"]) > max(facts["dues"]["prices"])
    # Only the stored position of the schedule says that this time has been missed.
    assert shop.dues["yearly"][0] == "2021-01-01T00:00:00+00:00"
    assert not shop.dues["paused"]


@pytest.mark.quick
def test_every_released_commit_has_data_sets() -> None:
    assert {directory_of(commit).name for commit in (*EARLIER_FORMATS, RELEASED)} <= set(COMMITS)


def test_data_sets_are_not_replaced() -> None:
    command = [sys.executable, "-m", "tests.formats.data_sets", RELEASED]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "a data set is never replaced" in done.stderr
