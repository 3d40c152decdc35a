"""Tests jobs on real servers during maintenance, crashes, failovers and restores. See ``docs/runbook/failover.md``."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from datetime import datetime, timezone
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import tenure
from tenure.cli import main
from tenure.core.postgresql import CREATE_STEPS
from tenure.jobs.attempt import step_table
from tenure.jobs.execution import ticker
from tenure.jobs.storage import JobStorage
from tenure.stores.rules import losses
from tests.cluster.support_backup import run_json
from tests.jobs.support_jobs import stepping
from tests.jobs.support_lost_writes import CUSTOMERS, LEASE_S, PARENTS, PLAIN, Shop, until
from tests.jobs.transactions.support import move
from tests.stores.support_postgresql import DurablePostgres, disconnect, promote, url_of_both
from tests.stores.support_redis import download_backup, follow, sentinel_url, watched
from tests.stores.support_servers import Redis
from tests.support.nodes import NodeGroup
from tests.support.postgres import find_programs

pytestmark = pytest.mark.shows("K13")

# The grace period equals the lease time, because a shorter one would also shorten the leases.
GRACE = f"grace={LEASE_S}"
EXPIRED_KEY_S = 0.001
UNKEYED = {"unkeyed", "unkeyed-parent"}


@pytest.fixture
def server() -> Iterator[DurablePostgres]:
    with DurablePostgres().running() as started:
        yield started


@pytest.fixture(autouse=True)
def keep_logging(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(main, "configure_logging", lambda *args: None)


def answer(url: Any, restored_to: float | None) -> None:
    """Give the one command that an incident needs. None means that nothing was lost."""
    words = ["--nothing-lost"]
    if restored_to is not None:
        words = ["--restored-to", datetime.fromtimestamp(restored_to, timezone.utc).isoformat()]
    assert main.run(["incident", *words, "--yes", "--timeout", "40", "--connect", url], prog="tenure") == 0


@contextlib.contextmanager
def through(
    shop: Shop, url: Any, before: Callable[[], object], event: Callable[[], Any], survivor: bool
) -> Iterator[Any]:
    """Leave some runs unfinished and trigger ``event``. Without a survivor, it may return a URL for the next worker."""
    with contextlib.ExitStack() as worker:
        worker.enter_context(shop.working(url))
        shop.open_runs()
        before()
        if not survivor:
            worker.close()
        moved = event()
        if not survivor:
            worker.enter_context(shop.working(moved or url))
        shop.resume()
        yield url if survivor else moved or url


def check_all_continue(shop: Shop, url: Any, event: Callable[[], Any], survivor: bool = True) -> None:
    with through(shop, url, lambda: None, event, survivor):
        shop.check_finished()
        shop.check_schedule(interrupted=survivor)
        assert shop.skip_reasons() == set()
        assert "accepting" not in shop.repeated()


def check_nothing_lost(url: str, event: Callable[[], Any], held: set[str]) -> None:
    """Stop the workers for an event that opens an incident, although it loses nothing."""
    shop = Shop()
    with through(shop, url, lambda: None, event, survivor=False) as moved:
        assert shop.held() == held
        assert [each.kind for each in shop.coordinator.jobs.problems() if each.area == "backend"] == ["incident"]
        answer(moved, None)
        shop.check_finished()
        shop.check_schedule(interrupted=0)
        assert shop.skip_reasons() == set()


def check_restore(
    shop: Shop,
    url: Any,
    back_up: Callable[[], object],
    restore: Callable[[], Any],
    survivor: bool = False,
    detected: bool = True,
) -> None:
    """Let all runs finish after ``back_up``, then call ``restore`` to erase that progress, and check the recovery."""
    began = time.time()

    def back_up_and_finish() -> None:
        back_up()
        shop.finish()

    def restore_and_declare() -> None:
        restore()
        answer(url, began)

    with through(shop, url, back_up_and_finish, restore if detected else restore_and_declare, survivor) as moved:
        if detected:
            assert shop.held() == UNKEYED
            answer(moved, began)
        stuck = shop.stuck()
        assert shop.repeated() == {"keyed", "keyed-parent", "keyed-nightly", "accepting"}
        assert {run.job for run in stuck} == {*UNKEYED, "unkeyed-nightly"}
        assert {run.id for run in stuck if run.job == "unkeyed-parent"} == {f"new:{each}" for each in CUSTOMERS}
        # A call that was in flight during the backup is in doubt for that reason.
        assert all(run.doubt and (run.doubt.node_id or "has lost writes: check" in str(run.error)) for run in stuck)
        expected = {f"{run.job}:in_doubt" for run in stuck} | {"schedule:skipped"}
        # The schedule has a failed period only if the backup caught one of its runs.
        until(
            lambda: {each.id for each in shop.coordinator.jobs.problems()} - {"schedule:failed"} == expected,
            "only doubts and the schedule's lost periods are problems",
        )
        settle_doubts(shop)
        assert shop.skip_reasons() == {"lost_writes"}


def settle_doubts(shop: Shop) -> None:
    """Act as the error messages advise: check with the service, then resolve the step."""
    while stuck := shop.stuck():
        for run in stuck:
            assert run.doubt is not None, run
            shop.coordinator.jobs.resolve(
                run.job, run.id, done=shop.was_called(run.doubt.key), result=None, token=run.doubt.token
            )
    shop.check_finished()
    shop.check_schedule(interrupted=1)


def check_unkeyed_step_is_refused(url: str) -> None:
    with tenure.connect(url, namespace="other") as coordinator:
        until(lambda: coordinator.promises.records == "may_lose_writes", "the store reports that it may lose writes")
        job = stepping(coordinator, pytest.fail)
        until(lambda: job.run("a").state == "failed", "the run has failed")
        assert "could happen twice" in str(coordinator.jobs.run("job", "a").error)


# PostgreSQL.


@pytest.mark.parametrize("survivor", [True, False])
def test_clean_restart_of_postgresql(server: DurablePostgres, survivor: bool) -> None:
    def restart() -> None:
        server.shut_down()
        server.start()

    check_all_continue(Shop(), f"{server.url}?{GRACE}", restart, survivor)


def test_backups_maintenance_and_a_new_read_replica_of_postgresql(server: DurablePostgres) -> None:
    shop = Shop()
    with contextlib.ExitStack() as stack:

        def maintain() -> None:
            server.tool("pg_dump", server.url)
            server.execute("VACUUM (FULL, FREEZE, ANALYZE)")
            stack.enter_context(DurablePostgres(server).running())
            until(lambda: shop.coordinator.promises.records == "may_lose_writes", "the worker has seen the replica")

        check_all_continue(shop, f"{server.url}?{GRACE}", maintain)


@pytest.mark.parametrize("survivor", [True, False])
def test_crash_of_postgresql(server: DurablePostgres, survivor: bool) -> None:
    event = server.crash_one_backend if survivor else server.restart
    check_all_continue(Shop(), f"{server.url}?{GRACE}", event, survivor)


def test_crash_of_postgresql_while_nothing_is_due_does_not_affect_later_work(server: DurablePostgres) -> None:
    """No client contacts the server between the crash and the next few scheduled times."""
    shop, url = Shop(), f"{server.url}?{GRACE}"
    with shop.working(url):
        shop.delay()
        shop.await_next_time()
    server.restart()
    recovered = server.now()
    until(lambda: server.now() > recovered + 2, "some scheduled times have passed")
    with shop.working(url):
        shop.check_finished()
        shop.check_schedule(interrupted=0)
        assert shop.skip_reasons() == set()


@pytest.mark.parametrize("survivor", [True, False])
def test_switchover_to_a_synchronous_standby_needs_an_answer_unless_a_worker_survives(
    server: DurablePostgres, survivor: bool
) -> None:
    with DurablePostgres(server).running() as standby:
        server.set("synchronous_standby_names", "*")
        until(
            lambda: server.execute("SELECT sync_state FROM pg_stat_replication") == [("sync",)],
            "the standby is synchronous",
        )
        url = url_of_both(server, standby, LEASE_S)

        def switch() -> None:
            server.stop()
            promote(standby)

        if survivor:
            check_all_continue(Shop(), url, switch)
        else:
            check_nothing_lost(url, switch, UNKEYED)


@pytest.mark.parametrize("survivor", [True, False])
def test_failover_to_an_asynchronous_standby(server: DurablePostgres, survivor: bool) -> None:
    with DurablePostgres(server).running() as standby:
        url = url_of_both(server, standby, LEASE_S)

        def fail_over() -> None:
            server.stop()
            promote(standby)

        check_restore(Shop(), url, lambda: disconnect(server, standby), fail_over, survivor)


@pytest.mark.parametrize("standby_is_visible", [False, True])
def test_step_is_repeated_if_a_failover_loses_only_its_transaction(
    server: DurablePostgres, monkeypatch: pytest.MonkeyPatch, standby_is_visible: bool
) -> None:
    server.execute("CREATE TABLE credits (run text); CREATE SCHEMA IF NOT EXISTS tenure")
    server.execute(CREATE_STEPS.format(table="tenure.tenure_steps"))
    commit = step_table.StepTransaction._commit

    async def commit_and_fail_over(*args: Any) -> str:
        monkeypatch.undo()
        disconnect(server, standby)
        stored = await commit(*args)
        server.stop()
        promote(standby)
        return stored

    def function(run: Any) -> None:
        def credit(key: str) -> None:
            db.execute("INSERT INTO credits VALUES (%s)", [run.id])
            if run.id == "first":
                job.submit("follow-up", connection=db)

        with contextlib.closing(server.psycopg.connect(database)) as db:
            run.step("credit", credit, connection=db)

    monkeypatch.setattr(step_table.StepTransaction, "_commit", commit_and_fail_over)
    with DurablePostgres(server).running() as standby:
        until(lambda: server.execute("SELECT count(replay_lsn) FROM pg_stat_replication")[0][0], "the standby is up")
        if not standby_is_visible:
            # tenure takes a client with this name for a WAL archiver.
            standby.set("primary_conninfo", f"{server.url}?application_name=pg_receivewal")
            names = "SELECT application_name FROM pg_stat_replication"
            until(lambda: server.execute(names) == [("pg_receivewal",)], "the standby has reconnected")
        database = url_of_both(server, standby, LEASE_S).removesuffix(f"&{GRACE}")
        # The worker's lease, which is limited by the grace period, has to outlast the failover.
        with tenure.connect(f"{database}&grace=10") as coordinator, tenure.job(coordinator, "job")(function) as job:
            assert coordinator.promises.records == ("may_lose_writes" if standby_is_visible else "durable")
            job.submit("first")
            until(lambda: coordinator.jobs.run("job", "first").state == "done", "the first run is done")
            assert ("first",) in standby.execute("SELECT run FROM credits")
            until(
                lambda: standby.execute("SELECT run FROM credits ORDER BY run") == [("first",), ("follow-up",)],
                "each run has written once",
            )


def tenants_written_by_two_steps(server: DurablePostgres) -> list[Any]:
    """Run a job whose steps depend on a session setting, on a connection that reconnects automatically."""
    sqlalchemy = pytest.importorskip("sqlalchemy")
    server.execute("CREATE TABLE credits (tenant text)")
    engine = sqlalchemy.create_engine(
        "postgresql+psycopg://", creator=lambda: server.psycopg.connect(server.url), poolclass=sqlalchemy.NullPool
    )

    def function(run: Any) -> None:
        insert = "INSERT INTO credits VALUES (current_setting('shop.tenant', true))"
        with engine.connect() as db:
            db.exec_driver_sql("SET shop.tenant = 'acme'")
            db.exec_driver_sql("SET application_name = 'shop'")
            db.commit()
            for name in ("first", "second"):
                run.step(name, lambda key: db.exec_driver_sql(insert), connection=db)

    with (
        tenure.connect(f"{server.url}?grace=10") as coordinator,
        tenure.job(coordinator, "job", max_attempts=1)(function) as job,
    ):
        job.submit("first")
        until(lambda: coordinator.jobs.run("job", "first").state == "done", "the run is done")
    return list(server.execute("SELECT tenant FROM credits"))


def test_steps_keep_their_session_settings_if_the_store_crashes_right_after_a_commit(
    server: DurablePostgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = step_table.StepTransaction._commit

    async def commit_and_crash(*args: Any) -> str:
        stored = await commit(*args)
        monkeypatch.undo()
        server.crash_one_backend()
        return stored

    monkeypatch.setattr(step_table.StepTransaction, "_commit", commit_and_crash)
    assert tenants_written_by_two_steps(server) == [("acme",), ("acme",)]


def test_steps_keep_their_session_settings_if_the_connection_breaks_during_cleanup(
    server: DurablePostgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_rows = step_table.StepTransaction._check_rows

    async def disconnect_and_check(*args: Any) -> int:
        monkeypatch.undo()
        server.execute("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE application_name = 'shop'")
        return await check_rows(*args)

    monkeypatch.setattr(step_table.StepTransaction, "_check_rows", disconnect_and_check)
    assert tenants_written_by_two_steps(server) == [("acme",), ("acme",)]


def base_backup(server: DurablePostgres) -> None:
    server.tool("pg_basebackup", "-d", server.url, "-D", "backup", "--no-sync", "--checkpoint=fast")


def restore_base_backup(server: DurablePostgres, new_timeline: bool = False) -> None:
    """Restore the base backup. Without ``new_timeline``, the server recovers as it would from a disk snapshot."""
    server.stop()
    shutil.rmtree(data := Path(server.home, "data"))
    Path(server.home, "backup").rename(data)
    if new_timeline:
        recover_at_start(server)
    server.start()
    await_recovery(server)


def recover_at_start(server: DurablePostgres) -> None:
    data = Path(server.home, "data")
    (data / "postgresql.auto.conf").write_text("restore_command = 'false'\n")
    (data / "standby.signal").unlink(missing_ok=True)
    (data / "recovery.signal").touch()


def await_recovery(server: DurablePostgres) -> None:
    until(lambda: server.execute("SELECT pg_is_in_recovery()") == [(False,)], "the recovery has ended")


def test_point_in_time_recovery_beside_the_running_original(server: DurablePostgres) -> None:
    """The original keeps working through scheduled times that are later than the recovery."""
    urls = [f"{server.url}?{GRACE}"]
    with contextlib.ExitStack() as stack:

        def recover() -> None:
            recover_at_start(second := DurablePostgres(server))
            await_recovery(stack.enter_context(second.running()))
            urls.append(f"{second.url}?{GRACE}")
            with tenure.connect(urls[1]) as coordinator:
                until(coordinator.jobs.incident, "the recovery is detected")

        check_restore(Shop(), urls[0], recover, lambda: urls[1])


@pytest.mark.parametrize("noticed_by", ["its age", "a survivor", "an operator"])
def test_disk_snapshot_of_postgresql(server: DurablePostgres, noticed_by: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if noticed_by == "its age":
        monkeypatch.setattr(losses, "RECOVERY_S", 0.1)
    check_restore(
        Shop(),
        f"{server.url}?{GRACE}",
        lambda: base_backup(server),
        lambda: restore_base_backup(server),
        survivor=noticed_by == "a survivor",
        detected=noticed_by != "an operator",
    )


def test_survivor_notices_a_restore_that_looks_like_a_clean_restart(server: DurablePostgres) -> None:
    def start() -> bool:
        if is_delayed := coordinator.jobs.run("job", "a").state == "scheduled":
            coordinator.jobs.retry("job", "a")
        return not is_delayed

    calls: list[str] = []
    with tenure.connect(f"{server.url}?{GRACE}") as coordinator, stepping(coordinator, calls.append) as job:
        until(lambda: job.submit("a", delay=86_400) or True, "the run is submitted")
        server.shut_down()
        subprocess.run(["cp", "-Rp", "data", "backup"], cwd=server.home, check=True)
        server.start()
        until(start, "the run has started")
        until(lambda: coordinator.jobs.run("job", "a").state == "done", "the run is done")
        epoch_changes = coordinator._backend.epoch_changes()
        restore_base_backup(server)
        until(coordinator.jobs.incident, "the worker has missed its write")
        until(start, "the run has started again")
        until(lambda: getattr(coordinator.jobs.incident(), "held", None) == {"job": 1}, "the run is held")
        assert (len(calls), coordinator._backend.epoch_changes()) == (1, epoch_changes)


def test_outbox_rows_survive_the_loss_of_their_new_runs(
    server: DurablePostgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server loses writes after a worker has created the runs, and before it deletes their rows."""
    create_runs = JobStorage.for_each
    with tenure.connect(f"{server.url}?{GRACE}", timeout=30) as coordinator:
        job = stepping(coordinator, pytest.fail)

        def submit(id: str) -> None:
            with server.psycopg.connect(server.url) as db:
                job.submit(id, connection=db)

        async def create_runs_and_lose_them(*args: Any) -> None:
            await create_runs(*args)
            monkeypatch.undo()
            restore_base_backup(server, new_timeline=True)
            server.execute("ALTER TABLE tenure.tenure_outbox ALTER id RESTART WITH 2")
            submit("reuses the id of a lost row")

        submit("replicated")
        base_backup(server)
        submit("lost with its transaction")
        monkeypatch.setattr(JobStorage, "for_each", create_runs_and_lose_them)
        move(coordinator)
        move(coordinator)
        assert {run.id for run in coordinator.jobs.runs("job")} == {"replicated", "reuses the id of a lost row"}
        assert server.execute("SELECT id FROM tenure.tenure_outbox") == []


def test_move_of_postgresql_by_dump(server: DurablePostgres) -> None:
    def move_by_dump() -> str:
        server.tool("pg_dump", "--format=custom", "--no-sync", "--file=dump", server.url)
        server.tool("pg_restore", "--dbname", moved := server.new_database(), "dump")
        return f"{moved}?{GRACE}"

    check_nothing_lost(f"{server.url}?{GRACE}", move_by_dump, {*PLAIN, *PARENTS})


def test_pg_upgrade(server: DurablePostgres) -> None:
    """Set ``NEW_POSTGRESQL`` to the directory with the programs of another major version to upgrade to that."""
    old = find_programs()
    new = os.environ.get("NEW_POSTGRESQL", old)

    def call(*command: object) -> None:
        subprocess.run(
            list(map(str, command)), user=server.user, cwd=server.home, stdout=subprocess.DEVNULL, check=True
        )

    def upgrade() -> None:
        server.shut_down()
        Path(server.home, "data").rename(Path(server.home, "old"))
        call(f"{new}/initdb", "--username=shop", "--auth=trust", "--no-sync", "--encoding=UTF8", "--locale=C", "data")
        call(f"{new}/pg_upgrade", "-b", old, "-B", new, "-d", "old", "-D", "data", "-U", "shop", "--link", *no_sync)
        server.command[0] = f"{new}/postgres"
        server.start()

    no_sync = ["--no-sync"] * ("--no-sync" in subprocess.getoutput(f"{new}/pg_upgrade --help"))
    check_nothing_lost(f"{server.url}?{GRACE}", upgrade, {*PLAIN, *PARENTS})


# Redis.

VOLATILE = f"{GRACE}&durability=memory"


def test_first_runs_on_a_new_redis_and_its_backups_need_no_operator() -> None:
    with Redis().running() as redis, Redis().running() as replica:

        def back_up() -> None:
            download_backup(redis)
            redis.execute("SAVE")
            follow(replica, redis)

        check_all_continue(Shop(EXPIRED_KEY_S), f"{redis.url}?{VOLATILE}", back_up)
        check_unkeyed_step_is_refused(f"{redis.url}?{VOLATILE}")


@pytest.mark.parametrize("survivor", [True, False])
def test_restart_of_redis_from_a_snapshot(survivor: bool) -> None:
    with Redis().running() as redis:
        url = f"{redis.url}?{VOLATILE}"
        check_restore(Shop(EXPIRED_KEY_S), url, lambda: redis.execute("SAVE"), redis.restart, survivor)


def test_failover_of_redis_to_a_replica_that_is_behind() -> None:
    with Redis().running() as redis, Redis().running() as replica:

        def fall_behind() -> None:
            follow(replica, redis)
            # Nothing listens on that port.
            replica.execute("REPLICAOF", "127.0.0.1", 1)

        def fail_over() -> str:
            redis.stop()
            replica.execute("REPLICAOF", "NO", "ONE")
            return f"{replica.url}?{VOLATILE}"

        check_restore(Shop(EXPIRED_KEY_S), f"{redis.url}?{VOLATILE}", fall_behind, fail_over)


@pytest.mark.parametrize("event", ["restart", "failover"])
def test_keyed_steps_continue_when_redis_keeps_its_data(event: str) -> None:
    shop, began = Shop(EXPIRED_KEY_S), time.time()
    with contextlib.ExitStack() as stack:
        if event == "restart":
            redis = stack.enter_context(Redis("appendonly yes", "appendfsync always").running())
            url, cause = redis.url, redis.restart
        else:
            _, replica, sentinel = stack.enter_context(watched())
            url = sentinel_url(sentinel)

            def cause() -> None:
                sentinel.execute("SENTINEL", "FAILOVER", "shop")
                primary = ("SENTINEL", "get-master-addr-by-name", "shop")
                until(lambda: sentinel.execute(*primary)[1] == str(replica.port), "the replica is the primary")

        with through(shop, f"{url}?{VOLATILE}", lambda: None, cause, survivor=True):
            assert shop.held() == UNKEYED
            answer(f"{url}?{VOLATILE}", None if event == "restart" else began)
            settle_doubts(shop)


# Raft.


@contextlib.contextmanager
def schedule_half_started() -> Iterator[None]:
    """Stop the schedule during the block, after it has created a run and before it moves its cursor to that run."""
    reached, released = threading.Event(), threading.Event()
    advance = ticker._advance

    async def delayed(job: Any, cursor: Any, decision: Any, run: Any) -> bool:
        while job.name == "schedule" and run is not None and not released.is_set():
            reached.set()
            await asyncio.sleep(0.01)
        return await advance(job, cursor, decision, run)

    with mock.patch.object(ticker, "_advance", delayed):
        try:
            until(reached.is_set, "the schedule has created a run")
            yield
        finally:
            released.set()


@pytest.mark.parametrize("restored", [False, True], ids=["backup and restart", "restore"])
def test_backup_of_a_raft_group(tmp_path: Path, restored: bool) -> None:
    with NodeGroup(tmp_path, 1) as group:
        (node,) = group.nodes

        def back_up() -> None:
            with schedule_half_started() if restored else contextlib.nullcontext():
                run_json(["snapshot", "save", "backup", "--connect", group.endpoints], tmp_path)

        def restart() -> None:
            if not restored:
                back_up()
            node.kill()
            if restored:
                node.data_dir = tmp_path / "restored"
                where = ["--listen", node.address, "--single", "--data-dir", str(node.data_dir)]
                run_json(["snapshot", "restore", "backup", *where], tmp_path)
            group.start()
            group.wait_ready()

        if restored:
            check_restore(Shop(), group.endpoints, back_up, restart)
        else:
            check_all_continue(Shop(), group.endpoints, restart)
