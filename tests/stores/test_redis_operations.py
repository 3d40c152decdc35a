"""Jobs, schedules and listings through the public API, while an operator does routine work on Redis."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import pytest

import tenure
from tenure.stores.providers._redis_script import SCRIPT
from tests.stores.support_memory import leases_outlast_grace as leases_outlast_grace
from tests.stores.support_redis import PATIENCE_S, download_backup, follow, info, sentinel_url, watched
from tests.stores.support_servers import Redis
from tests.support import eventually
from tests.support.required import library

redis = library("redis", "redis")


@pytest.fixture
def server() -> Iterator[Redis]:
    with Redis().running() as started:
        yield started


def requests(server: Redis) -> int:
    return int(info(server, "commandstats")["cmdstat_evalsha"].partition(",")[0].removeprefix("calls="))


@pytest.mark.usefixtures("leases_outlast_grace")
def test_first_run_on_a_new_server_needs_no_init(server: Redis) -> None:
    with tenure.connect(f"{server.url}?grace=0.5&durability=memory", wait=False) as coordinator:
        job = tenure.job(coordinator, "mail")(lambda run: None)
        job.submit("first")
        assert job.run("first").state == "done"


@pytest.mark.usefixtures("leases_outlast_grace")
def test_backup_and_new_replica_do_not_fail_pending_runs(server: Redis) -> None:
    with tenure.connect(f"{server.url}?grace=0.5&durability=memory") as coordinator, Redis().running() as replica:
        eventually(coordinator.ready, PATIENCE_S, "the first grace period is over")
        job = tenure.job(coordinator, "mail")(lambda run: None)
        job.submit("before-the-backup")
        download_backup(server)
        job.submit("before-the-replica")
        follow(replica, server)
        assert coordinator.ready()
        assert [job.run(id).state for id in ("before-the-backup", "before-the-replica")] == ["done", "done"]


def test_listing_cost_is_independent_of_other_records(server: Redis) -> None:
    with tenure.connect(f"{server.url}?grace=0") as coordinator:
        coordinator.records.put("open/1", b"")
        others = "for i = 1, 70000 do redis.call('ZADD', KEYS[1], 0, 'r/done/' .. i .. ' 0000000000000000{}') end"
        server.execute("EVAL", others, 1, "tenure:default")
        before = requests(server)
        assert len(list(coordinator.records.list("open/"))) == 1
        # A periodic check of the server's settings may happen at the same time.
        assert requests(server) - before <= 3


def script(server: Redis, *arguments: object) -> int:
    """Call the adapter's script, and return how many members of the namespace it has read."""
    counting = """local read, real = 0, redis
        local redis = {pcall = real.pcall, sha1hex = real.sha1hex, call = function(command, ...)
            local reply = real.call(command, ...)
            if string.find(command, 'RANGE') then read = read + #reply end
            return reply
        end}
        local function run() %s end
        run()
        return read"""
    return int(server.execute("EVAL", counting % SCRIPT.decode(), 1, "tenure:default", "*", *arguments))


def test_waking_and_expiry_read_only_a_few_of_the_waiting_clients(server: Redis) -> None:
    for number in range(200):
        script(server, "take", f"client{number}", 0, "list 0 1 1 q 0")
    assert script(server, "take", "newest", 1, "list 0 1 1 q 0") < 20
    with contextlib.closing(redis.Redis.from_url(server.url).pubsub()) as listener:
        listener.subscribe("tenure:default:client190")
        assert listener.get_message(timeout=PATIENCE_S)["type"] == "subscribe"
        assert script(server, "many", "r/job/a   list 0123456789abcdef\1q 0000000000000001 0\1{}") < 40
        assert listener.get_message(timeout=PATIENCE_S)["data"] == b"#waiting list"


def test_expired_waiters_leave_nothing_behind(server: Redis) -> None:
    for name in ("a", "b"):
        server.execute("ZADD", "tenure:default", 0, f"#w {name} {10**15} gone 0", 0, f"#c {name} gone {10**15} 0")
    script(server, "take", "client", 1, "a 0 1 1 q 0")
    script(server, "take", "client", 0, "a 0 1 1 q 0")
    members = server.execute("ZRANGE", "tenure:default", 0, -1)
    assert [member[:4] for member in members] == ["#c a", "#epo", "#w a"]


def test_idle_process_holds_at_most_two_connections(server: Redis) -> None:
    def work(number: int) -> None:
        for _ in range(10):
            lease = coordinator.acquire(f"name-{number % 4}", wait_time=PATIENCE_S)
            assert lease is not None
            with lease:
                assert server.execute("CLIENT", "LIST").count("name=shop") <= 3

    url = f"{server.url}?grace=0&max_connections=3&client_name=shop"
    with tenure.connect(url, wait=False) as coordinator, ThreadPoolExecutor(8) as threads:
        list(threads.map(work, range(8)))
        eventually(lambda: server.execute("CLIENT", "LIST").count("name=shop") <= 2, PATIENCE_S, "the rest are closed")


def test_no_scheduled_time_runs_twice_during_a_planned_failover() -> None:
    ran: list[datetime] = []

    def report(due: datetime) -> None:
        ran.append(due)

    def await_runs(count: int) -> None:
        wanted = len(ran) + count
        eventually(lambda: len(ran) >= wanted, PATIENCE_S, "the schedule runs")

    def start_worker() -> None:
        coordinator = stack.enter_context(tenure.connect(f"{sentinel_url(sentinel)}?grace=1"))
        schedule = tenure.scheduled(coordinator, "report", every=0.2)
        stack.enter_context(schedule(report))

    with watched() as (primary, replica, sentinel), contextlib.ExitStack() as stack:
        start_worker()
        await_runs(3)
        sentinel.execute("SENTINEL", "FAILOVER", "shop")
        eventually(
            lambda: sentinel.execute("SENTINEL", "get-master-addr-by-name", "shop")[1] == str(replica.port),
            PATIENCE_S,
            "the Sentinel names the new primary",
        )
        # The first worker is still connected to the old primary, and this one has never been.
        written = info(primary, "commandstats")["cmdstat_zadd"]
        start_worker()
        await_runs(10)
        assert (
            info(primary, "commandstats")["cmdstat_zadd"] == written or info(primary, "replication")["role"] == "slave"
        )
    assert len(ran) == len(set(ran))
