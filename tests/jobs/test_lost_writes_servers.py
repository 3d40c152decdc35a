"""Tests jobs on real servers during maintenance, crashes, failovers and restores. See ``docs/jobs/restores.md``."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.jobs.storage import JobStorage
from tenure.jobs.transactions import step_table
from tenure.stores.rules import losses
from tests.cluster.test_backup import run_json
from tests.jobs.support_jobs import stepping
from tests.jobs.support_lost_writes import ITEMS, LOOPS, PLAIN, Shop, until
from tests.jobs.test_job_outbox import move
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_redis import download_backup, follow, sentinel_url, watched
from tests.stores.support_servers import Redis
from tests.support.nodes import NodeGroup

pytestmark = [pytest.mark.shows("K13"), pytest.mark.timeout(240)]

# The grace period equals the lease time, because a shorter one would also shorten the leases.
GRACE = "grace=2"
EXPIRED_KEY_S = 0.001


@pytest.fixture
def server() -> Iterator[DurablePostgres]:
    with DurablePostgres().running() as started:
        yield started


@contextlib.contextmanager
def through(
    shop: Shop, url: Any, before: Callable[[], object], event: Callable[[], Any], survivor: bool
) -> Iterator[None]:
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
        yield


def check_all_continue(shop: Shop, url: Any, event: Callable[[], Any], survivor: bool = True) -> None:
    with through(shop, url, lambda: None, event, survivor):
        shop.check_finished()
        shop.check_schedule(interrupted=survivor)
        assert shop.skip_reasons() == set()
        assert "accepting" not in shop.repeated()


def check_keyed_steps_continue(
    shop: Shop, url: Any, back_up: Callable[[], object], restore: Callable[[], Any], survivor: bool = False
) -> None:
    """Let all runs finish after ``back_up``, then call ``restore`` to erase that progress, and check the recovery."""

    def back_up_and_finish() -> None:
        back_up()
        shop.finish()

    with through(shop, url, back_up_and_finish, restore, survivor):
        stuck = shop.stuck()
        assert shop.repeated() == {"keyed", "keyed-loop", "keyed-nightly", "accepting"}
        assert {run.job for run in stuck} == {"unkeyed", "unkeyed-loop", "unkeyed-nightly"}
        assert {run.id for run in stuck if run.job == "unkeyed-loop"} == {f"new:{item}" for item in ITEMS}
        assert all(run.suspect_since and "may have lost writes since" in str(run.error) for run in stuck)
        assert {problem.id for problem in shop.coordinator.jobs.problems() if problem.area == "job"} == {
            f"{run.job}:in_doubt" for run in stuck
        }
        settle_doubts(shop)
        assert shop.skip_reasons() == {"lost_writes"}


def settle_doubts(shop: Shop) -> None:
    """Act as the error messages advise: check with the service, then resolve the step or clear the suspect mark."""
    jobs = shop.coordinator.jobs
    while stuck := shop.stuck():
        for run in stuck:
            assert run.doubt is not None, run
            if (called := shop.was_called(run.doubt.key)) or run.doubt.node_id:
                jobs.resolve(run.job, run.id, done=called, token=run.doubt.token)
            else:
                jobs.retry(run.job, run.id, clear_suspect=True)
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


def test_backups_and_maintenance_of_postgresql(server: DurablePostgres) -> None:
    def maintain() -> None:
        base_backup(server)
        server.tool("pg_dump", server.url)
        server.execute("VACUUM (FULL, FREEZE, ANALYZE)")

    check_all_continue(Shop(), f"{server.url}?{GRACE}", maintain)


@pytest.mark.parametrize("survivor", [True, False])
def test_crash_of_postgresql(server: DurablePostgres, survivor: bool) -> None:
    event = server.crash_one_backend if survivor else server.restart
    check_all_continue(Shop(), f"{server.url}?{GRACE}", event, survivor)


def test_crash_of_postgresql_while_nothing_is_open_does_not_affect_later_work(server: DurablePostgres) -> None:
    """No client contacts the server between the crash and the next few scheduled times."""
    shop, url = Shop(), f"{server.url}?{GRACE}"
    with shop.working(url):
        shop.await_next_time()
    server.restart()
    recovered = server.now()
    until(lambda: server.now() > recovered + 2, "some scheduled times have passed")
    with shop.working(url):
        shop.check_finished()
        shop.check_schedule(interrupted=0)
        assert shop.skip_reasons() == set()


def promote(standby: DurablePostgres) -> None:
    standby.execute("SELECT pg_promote()")
    standby.set("synchronous_standby_names", "")


def disconnect(primary: DurablePostgres, standby: DurablePostgres) -> None:
    """Let the standby catch up, and then stop its replication."""
    ((written,),) = primary.execute("SELECT pg_current_wal_lsn()::text")
    until(lambda: standby.execute(f"SELECT pg_last_wal_replay_lsn() >= '{written}'")[0][0], "the standby has caught up")
    standby.set("primary_conninfo", "")
    until(lambda: not primary.execute("SELECT pid FROM pg_stat_replication"), "the standby is disconnected")


def url_of_both(primary: DurablePostgres, standby: DurablePostgres) -> str:
    hosts = f"127.0.0.1:{primary.port},127.0.0.1:{standby.port}"
    return f"postgresql://shop@{hosts}/postgres?target_session_attrs=read-write&{GRACE}"


@pytest.mark.parametrize("survivor", [True, False])
def test_switchover_to_a_synchronous_standby_is_trusted_if_a_worker_survives(
    server: DurablePostgres, survivor: bool
) -> None:
    with DurablePostgres(server).running() as standby:
        server.set("synchronous_standby_names", "*")
        until(
            lambda: server.execute("SELECT sync_state FROM pg_stat_replication") == [("sync",)],
            "the standby is synchronous",
        )
        shop, url = Shop(), url_of_both(server, standby)

        def switch() -> None:
            server.stop()
            promote(standby)

        if survivor:
            check_all_continue(shop, url, switch)
        else:
            with through(shop, url, lambda: None, switch, survivor):
                assert {run.job for run in shop.stuck()} - {"unkeyed-nightly"} == {"unkeyed", "unkeyed-loop"}
                settle_doubts(shop)


@pytest.mark.parametrize("survivor", [True, False])
def test_failover_to_an_asynchronous_standby(server: DurablePostgres, survivor: bool) -> None:
    with DurablePostgres(server).running() as standby:
        url = url_of_both(server, standby)
        check_unkeyed_step_is_refused(url)

        def fail_over() -> None:
            server.stop()
            promote(standby)

        check_keyed_steps_continue(Shop(EXPIRED_KEY_S), url, lambda: disconnect(server, standby), fail_over, survivor)


@pytest.mark.parametrize("standby_is_visible", [False, True])
def test_step_is_repeated_if_a_failover_loses_only_its_transaction(
    server: DurablePostgres, monkeypatch: pytest.MonkeyPatch, standby_is_visible: bool
) -> None:
    server.execute(f"CREATE TABLE credits (run text); {step_table.CREATE}")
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
        database = url_of_both(server, standby).removesuffix(f"&{GRACE}")
        # The worker's lease, which is limited by the grace period, has to outlast the failover.
        with tenure.connect(f"{database}&grace=6") as coordinator, tenure.job(coordinator, "job")(function) as job:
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
        tenure.connect(f"{server.url}?grace=6") as coordinator,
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
        (data / "postgresql.auto.conf").write_text("restore_command = 'false'\n")
        (data / "recovery.signal").touch()
    server.start()
    until(lambda: server.execute("SELECT pg_is_in_recovery()") == [(False,)], "the recovery has ended")


@pytest.mark.parametrize(
    "noticed_by",
    ["its timeline", "its age", "a survivor", "an operator"],
)
def test_physical_restore_of_postgresql(
    server: DurablePostgres, noticed_by: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"{server.url}?{GRACE}"
    if noticed_by == "its age":
        monkeypatch.setattr(losses, "RECOVERY_S", 0.1)

    def restore() -> None:
        restore_base_backup(server, new_timeline=noticed_by == "its timeline")
        if noticed_by == "an operator":
            with tenure.connect(url) as coordinator:
                coordinator.jobs.declare_restore()

    check_keyed_steps_continue(Shop(), url, lambda: base_backup(server), restore, noticed_by == "a survivor")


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
            server.execute("ALTER TABLE tenure_outbox ALTER id RESTART WITH 2")
            submit("reuses the id of a lost row")

        submit("replicated")
        base_backup(server)
        submit("lost with its transaction")
        monkeypatch.setattr(JobStorage, "for_each", create_runs_and_lose_them)
        move(coordinator)
        move(coordinator)
        assert {run.id for run in coordinator.jobs.runs("job")} == {"replicated", "reuses the id of a lost row"}
        assert server.execute("SELECT id FROM tenure_outbox") == []


def test_open_runs_in_a_restored_dump_wait_for_an_operator(server: DurablePostgres) -> None:
    shop, staging = Shop(), server.new_database()

    def dump_and_finish() -> None:
        server.tool("pg_dump", "--format=custom", "--no-sync", "--file=dump", server.url)
        shop.finish()

    def copy() -> str:
        server.tool("pg_restore", "--dbname", staging, "dump")
        return f"{staging}?{GRACE}"

    with through(shop, f"{server.url}?{GRACE}", dump_and_finish, copy, survivor=False):
        stuck = shop.stuck()
        assert shop.repeated() == set()
        assert all(run.state == "failed" and "the store is a copy" in str(run.error) for run in stuck)
        expected = {(name, "half") for name in PLAIN} | {(name, "new") for name in PLAIN + LOOPS}
        assert {(run.job, run.id) for run in stuck if "nightly" not in run.job} == expected
        # Treat the copy as the new production database. The usual rules for lost writes then apply.
        for run in stuck:
            shop.coordinator.jobs.retry(run.job, run.id)
        settle_doubts(shop)
        assert shop.skip_reasons() == {"lost_writes"}


# Redis.


def test_first_runs_on_a_new_redis_and_its_backups_need_no_operator() -> None:
    with Redis().running() as redis, Redis().running() as replica:

        def back_up() -> None:
            download_backup(redis)
            redis.execute("SAVE")
            follow(replica, redis)

        check_all_continue(Shop(EXPIRED_KEY_S), f"{redis.url}?{GRACE}", back_up)
        check_unkeyed_step_is_refused(f"{redis.url}?{GRACE}")


@pytest.mark.parametrize("survivor", [True, False])
def test_restart_of_redis_from_a_snapshot(survivor: bool) -> None:
    with Redis().running() as redis:
        url = f"{redis.url}?{GRACE}"
        check_keyed_steps_continue(Shop(EXPIRED_KEY_S), url, lambda: redis.execute("SAVE"), redis.restart, survivor)


def test_failover_of_redis_to_a_replica_that_is_behind() -> None:
    with Redis().running() as redis, Redis().running() as replica:

        def fall_behind() -> None:
            follow(replica, redis)
            # Nothing listens on that port.
            replica.execute("REPLICAOF", "127.0.0.1", 1)

        def fail_over() -> str:
            redis.stop()
            replica.execute("REPLICAOF", "NO", "ONE")
            return f"{replica.url}?{GRACE}"

        check_keyed_steps_continue(Shop(EXPIRED_KEY_S), f"{redis.url}?{GRACE}", fall_behind, fail_over)


@pytest.mark.parametrize("event", ["restart", "failover"])
def test_keyed_steps_continue_when_redis_keeps_its_data(event: str) -> None:
    shop = Shop(EXPIRED_KEY_S)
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

        with through(shop, f"{url}?{GRACE}", lambda: None, cause, survivor=True):
            assert {run.job for run in shop.stuck()} - {"unkeyed-nightly"} == {"unkeyed", "unkeyed-loop"}
            settle_doubts(shop)


# Raft.


@pytest.mark.parametrize("restored", [False, True], ids=["backup and restart", "restore"])
def test_backup_of_a_raft_group(tmp_path: Path, restored: bool) -> None:
    with NodeGroup(tmp_path, 1) as group:
        (node,) = group.nodes

        def back_up() -> None:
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
            check_keyed_steps_continue(Shop(), group.endpoints, back_up, restart)
        else:
            check_all_continue(Shop(), group.endpoints, restart)
