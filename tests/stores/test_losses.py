"""Which events on a real PostgreSQL or Redis server count as a possible loss of writes."""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import tenure
from tenure.cli.main import run
from tenure.core.backend import LOSSES_KEPT, Loss, with_loss
from tenure.stores import Document, monitor
from tenure.stores.providers.postgresql import epoch
from tenure.stores.rules import losses
from tenure.stores.rules.bodies import RootBody, decode, encode
from tests.stores.support_memory import held
from tests.stores.support_postgresql import DurablePostgres, opened
from tests.stores.support_redis import await_replica, download_backup, follow
from tests.stores.support_servers import Redis, running
from tests.support import eventually
from tests.support.losses import PATIENCE_S, assert_covers, decided_losses

server = running(DurablePostgres)
GRACE = "?grace=0.5"
Connect = Callable[[str], tenure.Coordinator]


@pytest.fixture
def connect() -> Iterator[Connect]:
    with contextlib.ExitStack() as stack:
        yield lambda url: stack.enter_context(tenure.connect(url + GRACE, wait=False, timeout=PATIENCE_S))


@pytest.fixture
def url(server: DurablePostgres) -> str:
    return server.new_role(server.new_database())


@pytest.fixture
def primary() -> Iterator[DurablePostgres]:
    with DurablePostgres().running() as own:
        yield own


@pytest.fixture
def redis() -> Iterator[Redis]:
    with Redis().running() as own:
        yield own


def use(url: str) -> int:
    """Write a record from a coordinator that is closed afterwards, and return the record's version."""
    with tenure.connect(url + GRACE, timeout=PATIENCE_S) as coordinator:
        decided_losses(coordinator)
        return coordinator.records.put("key", b"").version


def survivor(connect: Connect, url: str) -> tenure.Coordinator:
    coordinator = connect(url)
    assert decided_losses(coordinator) == ()
    coordinator.records.put("key", b"")
    return coordinator


def simulate_crash(server: DurablePostgres, url: str, sql: str = "") -> None:
    """Empty the unlogged table as crash recovery does, which is much quicker than a crash."""
    server.run(url, f"TRUNCATE tenure.tenure_epoch; {sql}")


def simulate_promotion(server: DurablePostgres, url: str, sql: str = "") -> None:
    """Simulate a failover: a crash, with a root document that describes a synchronous primary on another timeline."""
    with opened(url) as store:
        seen = store.read("root", PATIENCE_S)
        body = decode(RootBody, "root", seen.value)
        body.timeline, body.durability = "0", "replicated"
        assert store.swap("root", seen.version, Document("0" * 16, encode(body, "0" * 16)), PATIENCE_S)[0]
    simulate_crash(
        server,
        url,
        f"UPDATE tenure.tenure_documents SET written = written - interval '1 day' WHERE key = 'root'; {sql}",
    )


def root(url: str) -> RootBody:
    with opened(url) as store:
        return decode(RootBody, "root", store.read("root", PATIENCE_S).value)


TWO_HOURS_OLDER = "UPDATE tenure.tenure_documents SET written = written - interval '2 hours'"
LOSE_RECORD = "DELETE FROM tenure.tenure_documents WHERE key = 'r/lost'"


# PostgreSQL


def test_new_database_backup_and_maintenance_are_not_losses(
    server: DurablePostgres, url: str, connect: Connect
) -> None:
    coordinator = survivor(connect, url)
    server.tool("pg_dump", url)
    server.run(url, "VACUUM FULL tenure.tenure_documents, tenure.tenure_database, tenure.tenure_epoch")
    coordinator.records.get("key")
    assert coordinator._backend.known_losses() == ()
    assert decided_losses(connect(url)) == ()


def test_new_namespace_after_crash_is_not_a_loss(server: DurablePostgres, url: str) -> None:
    use(url)
    simulate_crash(server, url, TWO_HOURS_OLDER)
    with tenure.connect(url + GRACE, namespace="new") as coordinator:
        assert decided_losses(coordinator) == ()


@pytest.mark.parametrize("first_request", ["get", "list"])
def test_losses_are_unknown_during_grace_period(server: DurablePostgres, url: str, first_request: str) -> None:
    with tenure.connect(f"{url}?grace=600") as coordinator:
        backend = coordinator._backend
        coordinator.records.put("key", b"")
        assert decided_losses(coordinator) == backend.known_losses() == ()
        simulate_crash(server, url)
        assert coordinator.records.get("key") if first_request == "get" else list(coordinator.records.list())
        assert backend.known_losses() is None
        with pytest.raises(tenure.Unavailable, match="grace period") as caught:
            backend.run(backend.losses(600.0))
        assert caught.value.answered


def test_commands_explain_the_grace_period(
    server: DurablePostgres, url: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.cli.main.configure_logging", lambda *_: None)
    with tenure.connect(f"{url}?grace=600") as coordinator:
        assert decided_losses(coordinator) == ()
        tenure.job(coordinator, "mail", late_after=0.001)(lambda run: None).submit("a")
    simulate_crash(server, url)
    for command in (["doctor"], ["jobs", "list"]):
        run([*command, "--connect", f"{url}?grace=600"], prog="tenure")
    output = capsys.readouterr().out
    assert "may have been lost" not in output
    assert "until its grace period ends, in " in output
    assert "not granting leases" in output
    assert "tenure incident" in output
    assert "tenure init" not in output
    assert run(["health", "--connect", f"{url}?grace=600"], prog="tenure") == 1
    assert "postgresql: recovering" in capsys.readouterr().out
    assert run(["jobs", "pause", "mail", "--connect", f"{url}?grace=600"], prog="tenure") == 0


@pytest.mark.parametrize("survives", [True, False])
@pytest.mark.parametrize(
    "event",
    ["crash_one_backend", "restart", "clean restart"],
)
def test_restart_and_crash_recovery_are_not_losses(
    server: DurablePostgres, url: str, connect: Connect, event: str, survives: bool
) -> None:
    use(url)
    coordinator, before = survivor(connect, url) if survives else None, root(url).epoch
    if event == "clean restart":
        server.shut_down()
    getattr(server, "start" if event == "clean restart" else event)()
    assert decided_losses(coordinator or connect(url)) == ()
    assert (root(url).epoch == before) == (event == "clean restart")


def test_harmless_crash_keeps_earlier_loss(server: DurablePostgres, url: str, connect: Connect) -> None:
    version, before = use(url), time.time()
    # Add a recent write to another namespace. Otherwise the server would date the simulated crash by its last
    # checkpoint.
    simulate_crash(
        server, url, f"{TWO_HOURS_OLDER}; INSERT INTO tenure.tenure_documents VALUES ('other', '', '', 0, 0, now(), '')"
    )
    coordinator = connect(url)
    (loss,) = decided_losses(coordinator)
    assert_covers(loss, coordinator, version, before)
    assert loss.since == pytest.approx(before - 7200, abs=PATIENCE_S)
    simulate_crash(server, url)
    assert decided_losses(coordinator) == decided_losses(connect(url)) == (loss,)


def test_second_crash_during_the_grace_period_keeps_the_first_one(
    server: DurablePostgres, url: str, connect: Connect
) -> None:
    use(url)
    simulate_crash(server, url, TWO_HOURS_OLDER)
    with tenure.connect(url + GRACE):
        pass
    simulate_crash(server, url)
    assert len(decided_losses(connect(url))) == 1


def test_lease_renewal_counts_as_the_newest_write(server: DurablePostgres, url: str) -> None:
    with tenure.connect(f"{url}?grace=600") as coordinator, held(coordinator, lease_time=60) as lease:
        server.run(url, TWO_HOURS_OLDER)
        lease.extend(60)
        simulate_crash(server, url)
        assert not coordinator.ready()
        assert [each.trust for each in root(url).incidents] == ["trusted"]


@pytest.mark.parametrize("when", ["from the start", "since a reload"])
def test_crash_without_synchronous_commit_is_a_loss(
    server: DurablePostgres, url: str, connect: Connect, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    monkeypatch.setattr(monitor, "REFRESH_S", 0.05)
    coordinator = survivor(connect, url) if when == "since a reload" else None
    with server.setting("synchronous_commit", "off"):
        coordinator = coordinator or survivor(connect, url)
        eventually(
            lambda: coordinator.promises and root(url).durability == "none",
            PATIENCE_S,
            "the root document records the durability",
        )
        coordinator.close()
    simulate_crash(server, url)
    assert len(decided_losses(connect(url))) == 1


@pytest.mark.parametrize("event", [simulate_crash, simulate_promotion])
def test_surviving_process_reports_missing_write(
    server: DurablePostgres, url: str, connect: Connect, event: Callable[..., None]
) -> None:
    coordinator = survivor(connect, url)
    time_before = time.time()
    version = coordinator.records.put("lost", b"").version
    event(server, url, LOSE_RECORD)
    (loss,) = decided_losses(coordinator)
    assert_covers(loss, coordinator, version, time_before)
    assert decided_losses(connect(url)) == (loss,)


def test_missing_write_overrides_trusted_crash(server: DurablePostgres, url: str) -> None:
    with tenure.connect(f"{url}?grace=600") as coordinator:
        coordinator.records.put("lost", b"")
        simulate_crash(server, url, LOSE_RECORD)
        tenure.connect(f"{url}?grace=600").close()
        assert [each.trust for each in root(url).incidents] == ["trusted"]
        coordinator.records.get("lost")
        eventually(lambda: root(url).incidents[0].trust == "lost", PATIENCE_S, "the survivor reports the loss")


@pytest.mark.parametrize("rolled_back", [True, False])
def test_survivor_checks_records_that_the_server_did_not_examine(
    server: DurablePostgres, url: str, connect: Connect, rolled_back: bool
) -> None:
    coordinator = survivor(connect, url)
    filler = f"'default', 'n/' || i, '', 0, 0, now(), '' FROM generate_series(1, {epoch.EXAMINED_KEYS}) i"
    server.run(
        url,
        f"INSERT INTO tenure.tenure_documents SELECT {filler}; "
        "CREATE TABLE old AS SELECT * FROM tenure.tenure_documents WHERE key = 'r/key'",
    )
    coordinator.records.put("key", b"newer")
    coordinator.records.put("lost", b"as if another process purged it")
    undo = (
        "DELETE FROM tenure.tenure_documents WHERE key = 'r/key'; INSERT INTO tenure.tenure_documents SELECT * FROM old"
    )
    simulate_crash(server, url, undo if rolled_back else LOSE_RECORD)
    assert len(decided_losses(coordinator)) == rolled_back


@pytest.mark.parametrize("writer", ["recent", "idle", "gone"])
def test_promotion_needs_a_survivor_with_a_recent_write(
    server: DurablePostgres, url: str, connect: Connect, monkeypatch: pytest.MonkeyPatch, writer: str
) -> None:
    monkeypatch.setattr(losses, "RECENT_S", 0.0 if writer == "idle" else 600.0)
    coordinator = survivor(connect, url)
    coordinator.records.put("last", b"")
    simulate_promotion(server, url)
    assert len(decided_losses(connect(url) if writer == "gone" else coordinator)) == (writer != "recent")


@pytest.mark.parametrize("survives", [True, False])
def test_restored_dump_is_a_copy(server: DurablePostgres, url: str, connect: Connect, survives: bool) -> None:
    coordinator = survivor(connect, url)
    server.tool("pg_dump", "--format=custom", "--no-sync", "--file=dump", url)
    before, version = time.time(), coordinator.records.put("lost", b"").version
    target = url if survives else server.new_database()
    as_superuser = "postgresql://shop@" + target.partition("@")[2]
    server.tool("pg_restore", "--clean", "--if-exists", "--dbname", as_superuser, "dump")
    reader = coordinator if survives else connect(target)
    (loss,) = decided_losses(reader)
    assert_covers(loss, reader, version, before, copy=True)


TABLES = ("tenure_documents", "tenure_database", "tenure_epoch", "tenure_outbox", "tenure_waiting")
DROP_TABLES = "DROP TABLE " + ", ".join(f"tenure.{name}" for name in TABLES)


@pytest.mark.shows("N18")
@pytest.mark.parametrize("drop", [DROP_TABLES, "DROP SCHEMA tenure CASCADE"], ids=["tables", "schema"])
def test_dropped_tables_are_a_loss_if_a_process_survives(
    server: DurablePostgres, url: str, connect: Connect, drop: str
) -> None:
    coordinator = survivor(connect, url)
    tenure.job(coordinator, "mail")(print).submit("waiting", delay=3600)
    before, version = time.time(), coordinator.records.put("lost", b"").version
    server.run(url, drop)
    next_release = connect(url)
    decided_losses(next_release)
    (loss,) = decided_losses(coordinator)
    assert_covers(loss, coordinator, version, before)
    assert decided_losses(connect(url)) == (loss,)
    tenure.job(next_release, "mail")(print).submit("new", delay=3600)
    for each in (coordinator, next_release):
        assert "incident" in [problem.kind for problem in each.problems()]


@pytest.mark.shows("N18")
def test_dropped_tables_start_a_grace_period(server: DurablePostgres, url: str) -> None:
    tenure.connect(f"{url}?grace=600").close()
    server.run(url, DROP_TABLES)
    with tenure.connect(f"{url}?grace=600") as next_release:
        assert not next_release.ready()


@pytest.mark.parametrize(("synchronous", "survives"), [(True, True), (True, False), (False, True)])
def test_promoted_standby_is_trusted_only_if_synchronous_and_with_a_survivor(
    primary: DurablePostgres, monkeypatch: pytest.MonkeyPatch, synchronous: bool, survives: bool
) -> None:
    monkeypatch.setattr(losses, "RECENT_S", 600.0)
    with DurablePostgres(primary).running() as standby, contextlib.ExitStack() as stack:
        state = "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming'"
        if synchronous:
            primary.set("synchronous_standby_names", "*")
        eventually(
            lambda: primary.execute(state) == [("sync" if synchronous else "async",)],
            PATIENCE_S,
            "the standby is streaming",
        )
        url = f"postgresql://shop@127.0.0.1:{primary.port},127.0.0.1:{standby.port}/postgres{GRACE}"
        coordinator = stack.enter_context(tenure.connect(url, timeout=PATIENCE_S))
        version = coordinator.records.put("key", b"").version
        caught_up = "SELECT replay_lsn >= pg_current_wal_flush_lsn() FROM pg_stat_replication"
        eventually(lambda: primary.execute(caught_up) == [(True,)], PATIENCE_S, "the standby has the write")
        if not survives:
            coordinator.close()
        before = time.time()
        primary.stop()
        standby.execute("SELECT pg_promote()")
        if not survives:
            coordinator = stack.enter_context(tenure.connect(url, timeout=PATIENCE_S))
        found = decided_losses(coordinator)
        assert len(found) == (not (synchronous and survives))
        for loss in found:
            assert_covers(loss, coordinator, version, before)


@pytest.mark.parametrize("event", ["point-in-time recovery", "old snapshot", "recent snapshot and a survivor"])
def test_physical_restore_is_a_loss(primary: DurablePostgres, connect: Connect, event: str) -> None:
    coordinator = survivor(connect, primary.url)
    if event == "old snapshot":
        primary.execute(TWO_HOURS_OLDER)
    primary.tool("pg_basebackup", "-d", primary.url, "-D", "backup", "--no-sync", "--checkpoint=fast")
    before, version = time.time(), coordinator.records.put("lost", b"").version
    if "survivor" not in event:
        coordinator.close()
        coordinator = connect(primary.url)
    primary.stop()
    data = Path(primary.home, "data")
    shutil.rmtree(data)
    Path(primary.home, "backup").rename(data)
    if event == "point-in-time recovery":
        (data / "recovery.signal").touch()
        (data / "postgresql.auto.conf").write_text("restore_command = 'false'\n")
    primary.start()
    (loss,) = decided_losses(coordinator)
    assert_covers(loss, coordinator, version, before)
    assert coordinator.records.get("lost") is None


# Redis


def test_new_redis_and_backup_are_not_losses(redis: Redis, connect: Connect) -> None:
    coordinator = survivor(connect, redis.url)
    download_backup(redis)
    assert decided_losses(coordinator) == decided_losses(connect(redis.url)) == ()


def test_restart_of_redis_is_a_loss_since_its_last_saved_write(redis: Redis, connect: Connect) -> None:
    decided_losses(connect(redis.url))
    next_second = int(time.time()) + 1
    eventually(lambda: time.time() > next_second, PATIENCE_S, "the root's last write is in an earlier second")
    use(redis.url)
    redis.execute("SAVE")
    before, version = time.time(), use(redis.url)
    redis.restart()
    coordinator = connect(redis.url)
    (loss,) = decided_losses(coordinator)
    assert_covers(loss, coordinator, version, before)
    assert loss.since >= next_second


@pytest.mark.parametrize("event", ["restart", "flush"])
def test_emptied_redis_is_a_loss_if_a_process_survives(redis: Redis, connect: Connect, event: str) -> None:
    started = time.time()
    coordinator = survivor(connect, redis.url)
    before, version = time.time(), coordinator.records.put("lost", b"").version
    redis.restart() if event == "restart" else redis.execute("FLUSHALL")
    (loss,) = decided_losses(coordinator)
    assert_covers(loss, coordinator, version, before)
    assert loss.since > started - PATIENCE_S
    assert decided_losses(connect(redis.url)) == (loss,)


def test_failover_of_redis_is_a_loss(redis: Redis, connect: Connect) -> None:
    with Redis().running() as replica:
        follow(replica, redis)
        version, before = use(redis.url), time.time()
        await_replica(replica, redis)
        replica.execute("REPLICAOF", "NO", "ONE")
        with tenure.connect(replica.url + GRACE) as coordinator:
            (loss,) = decided_losses(coordinator)
            assert_covers(loss, coordinator, version, before)


def test_oldest_losses_are_merged() -> None:
    kept: tuple[Loss, ...] = ()
    for number in range(1, LOSSES_KEPT + 3):
        kept = with_loss(kept, Loss(number, number + 0.5, number, copy=number == 2))
    assert (len(kept), kept[0], kept[1]) == (LOSSES_KEPT, Loss(1, 3.5, 3, True), Loss(4, 4.5, 4))
