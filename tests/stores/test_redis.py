"""Redis and Valkey as the store, against real servers."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, cast

import pytest
import trustme

import tenure
from tenure.errors import AuthenticationError, LossReason
from tenure.runtime import logs
from tenure.stores import connect, lookup
from tenure.stores.providers._redis_script import SCRIPT
from tenure.stores.store import Read, Store, Swap
from tenure.testing import StoreContract
from tests.stores.support_accounts import check_leases_and_jobs, printed_setup, redis_account
from tests.stores.support_kills import check_mutual_exclusion
from tests.stores.support_memory import frequent_renewals as frequent_renewals
from tests.stores.support_memory import held
from tests.stores.support_redis import TIMEOUT_S, cluster, document, info, opened, put
from tests.stores.support_servers import Redis, running
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.real_time import despite_timeouts, expire_now, refusal, wait_for_renewal

server = running(Redis)


def command(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "tenure", *words], capture_output=True, text=True, check=False)


@pytest.mark.quick
class TestRedis(StoreContract):
    @pytest.fixture
    def store_url(self, server: Redis) -> str:
        self.server = server
        return f"{server.url}/3"

    @contextlib.contextmanager
    def opened(self, url: str, namespace: str | None = None) -> Iterator[Store]:
        namespace = namespace or f"test-{os.urandom(6).hex()}"
        with super().opened(redis_account(self.server, url, namespace), namespace) as store:
            yield store


class TestValkey(StoreContract):
    @pytest.fixture(scope="class")
    @classmethod
    def store_url(cls) -> Iterator[str]:
        with Redis(name="valkey-server").running() as valkey:
            yield valkey.url.replace("redis:", "valkey:")


class TestCluster(StoreContract):
    """Runs the contract with a URL for a Cluster node that has no slots, so that requests are redirected."""

    @pytest.fixture(scope="class")
    @classmethod
    def store_url(cls) -> Iterator[str]:
        with cluster() as (empty, _):
            yield empty.url


def test_mutual_exclusion_under_kills_and_restart_with_data_loss(server: Redis, tmp_path: Path) -> None:
    check_mutual_exclusion(f"{server.url}?grace=1&namespace=kills", tmp_path, server.restart)


@pytest.mark.shows("N2")
def test_wait_time_of_a_lock_includes_the_grace_period(server: Redis) -> None:
    with tenure.connect(f"{server.url}?namespace=bounded", timeout=60) as coordinator:
        for wait_time in (0, 0.3):
            refusal(tenure.Lock(coordinator, "order", wait_time=wait_time).acquire, "grace period for another")
    with tenure.connect(f"{server.url}?namespace=outlasted&grace=1") as coordinator:
        lock = tenure.Lock(coordinator, "order", wait_time=None)
        assert lock.acquire()
        with contextlib.suppress(tenure.LeaseLostError):
            lock.release()


def test_first_lease_waits_for_grace_period_unless_initialized(server: Redis, caplog: pytest.LogCaptureFixture) -> None:
    url = f"{server.url}?namespace=first"
    with tenure.connect(url) as coordinator:
        assert not coordinator.ready()
        refusal(lambda: coordinator.acquire("job", timeout=0.5), r"grace period for another [123]\d\..*tenure init")
        eventually(lambda: "store.grace" in caplog.text, 20.0, "the grace period is logged")
        assert command("init", "--connect", url).stdout.endswith("is ready\n")
        assert coordinator.ready()
        assert held(coordinator, timeout=10).release()
    with pytest.raises(tenure.UsageError, match="grace=5, but the store is set up with grace=30"):
        tenure.connect(f"{url}&grace=5")


def test_grace_period_is_not_repeated_with_clocks_none(server: Redis) -> None:
    url = f"{server.url}?grace=0.5&clocks=none&namespace=watched"
    with tenure.connect(url) as first, tenure.connect(url) as later:
        eventually(first.ready, 20.0, "the grace period is over")
        assert later.ready()


def test_once_requires_allow_ephemeral(server: Redis) -> None:
    refused = command("once", "schema", "--connect", f"{server.url}?grace=0&namespace=once", "--", "echo", "ran")
    assert (refused.returncode, refused.stdout, "--allow-ephemeral" in refused.stderr) == (2, "", True)


def test_tls_checks_the_certificate(tmp_path: Path) -> None:
    authority, (port,) = trustme.CA(), free_ports(1)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "own.pem")
    files = (f"tls-cert-file {tmp_path}/own.pem", f"tls-key-file {tmp_path}/own.pem")
    with Redis(f"tls-port {port}", "tls-auth-clients no", *files).running():
        with tenure.connect(f"rediss://127.0.0.1:{port}?grace=0&ssl_ca_certs={tmp_path}/ca.pem") as coordinator:
            assert coordinator.records.put("key", bytes(65536)) == coordinator.records.get("key")
        # Celery URLs use this spelling.
        tenure.connect(f"rediss://127.0.0.1:{port}?grace=0&ssl_cert_reqs=CERT_NONE").close()
        checked = f"rediss://127.0.0.1:{port}?grace=0&ssl_cert_reqs=CERT_REQUIRED"
        refusal(lambda: tenure.connect(checked, timeout=1), "certificate verify failed")
        refusal(
            lambda: tenure.connect(f"redis://127.0.0.1:{port}", timeout=1), "if this port expects TLS, use rediss://"
        )


def test_first_host_that_hangs_leaves_time_for_the_second(server: Redis) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = server.url.replace("//", f"//127.0.0.1:{silent.getsockname()[1]},") + "?namespace=second"
        despite_timeouts(lambda: tenure.connect(url, timeout=2)).close()


@pytest.mark.parametrize(
    "setting",
    [
        'rename-command INFO ""',
        "user default on nopass ~* &* +@all -@dangerous",
        'rename-command EVAL ""',
        "user default on nopass ~* &* +@all -zrem",
    ],
)
def test_disabled_command_error_lists_required_commands(setting: str) -> None:
    with Redis(setting).running() as own, pytest.raises(tenure.UsageError, match=r"\+info"):
        tenure.connect(own.url, timeout=30)


def assert_keeps_its_name(lease: tenure.Lease, other: tenure.Coordinator) -> None:
    """Check that the holder restores its lease during the grace period, in which the other client gets nothing."""
    wait_for_renewal(lease)
    refusal(lambda: other.acquire("job", timeout=1), "grace period")
    assert [each.token for each in other.leases()] == [lease.token]
    assert lease.release()


@pytest.mark.usefixtures("frequent_renewals")
def test_holder_keeps_its_name_through_a_flush(server: Redis) -> None:
    url = f"{server.url}?grace=60&namespace=flush"
    connect.prepare(lookup.find(url), TIMEOUT_S)
    with tenure.connect(url) as one, tenure.connect(url) as other:
        lease = held(one, lease_time=600)
        assert (lease.remaining() <= 60, lease.confidence) == (True, "held")
        server.execute("FLUSHALL")
        assert_keeps_its_name(lease, other)
        assert lease.warnings == 0


@pytest.mark.usefixtures("frequent_renewals")
def test_holder_keeps_its_name_through_eviction() -> None:
    with Redis("maxmemory-policy allkeys-random").running() as own:
        connect.prepare(lookup.find(own.url), TIMEOUT_S)
        with tenure.connect(own.url) as one, tenure.connect(own.url) as other:
            lease = held(one, lease_time=30, auto_extend=True)
            own.execute("CONFIG", "SET", "maxmemory", 1)
            eventually(lambda: "evicted_keys:0" not in own.execute("INFO", "stats"), 20.0, "the namespace is evicted")
            own.execute("CONFIG", "SET", "maxmemory", 0)
            assert_keeps_its_name(lease, other)


@pytest.mark.usefixtures("frequent_renewals")
def test_holder_keeps_its_name_when_sentinel_promotes_a_replica() -> None:
    with contextlib.ExitStack() as stack:
        primary = stack.enter_context(Redis().running())
        stack.enter_context(Redis(f"replicaof 127.0.0.1 {primary.port}").running())
        eventually(lambda: "state=online" in primary.execute("INFO", "replication"), 20.0, "the replica follows")
        watching = (f"sentinel monitor shop 127.0.0.1 {primary.port} 1", "sentinel down-after-milliseconds shop 500")
        sentinel = stack.enter_context(Redis(*watching, sentinel=True).running())
        url = f"redis+sentinel://127.0.0.1:{free_ports(1)[0]},127.0.0.1:{sentinel.port}/shop/1?grace=120"
        assert command("init", "--connect", url).returncode == 0
        one, other = stack.enter_context(tenure.connect(url)), stack.enter_context(tenure.connect(url, timeout=20))
        assert "min-replicas-to-write" in one.promises.warnings[-1]
        lease = held(one, lease_time=120, auto_extend=True)
        primary.stop()
        # A Sentinel that has been paused does nothing for 30 s.
        other.records.get("key", timeout=90)
        assert_keeps_its_name(lease, other)


def test_outage_is_unavailable_and_ends_the_lease() -> None:
    with Redis().running() as own, tenure.connect(f"{own.url}?grace=0") as coordinator:
        long = held(coordinator, "long", lease_time=60, auto_extend=True)
        short = held(coordinator, "short", lease_time=0.5, auto_extend=True)
        own.stop()
        refusal(lambda: coordinator.acquire("job", timeout=0.3), "refused")
        assert short.lost.wait(20)
        # After a pause, the short lease may have ended before the outage began.
        expire_now(long)
        assert long.lost.reason is LossReason.UNREACHABLE


@pytest.mark.shows("V15")
def test_printed_account_works_off_a_backlog(server: Redis) -> None:
    server.execute("ACL", "LOG", "RESET")
    check_leases_and_jobs(redis_account(server, f"{server.url}?grace=0&durability=memory&namespace=backlog"))
    # The script ignores some refusals. Only redis-py's optional greeting may be among them.
    refused = {entry[entry.index("object") + 1] for entry in server.execute("ACL", "LOG")}
    assert {each for each in refused if not each.startswith("client")} == set()


@pytest.mark.shows("V15")
def test_printed_account_has_every_command_of_the_script() -> None:
    called = {f"+{name.lower()}" for name in re.findall(r"redis\.p?call\('(\w+)'", SCRIPT.decode())}
    assert {"+zadd", "+time"} < called <= set(printed_setup("redis://").split())


def test_printed_permissions_suffice_and_a_wrong_password_is_not_shown(server: Redis) -> None:
    url = f"redis://app:right-horse@127.0.0.1:{server.port}?grace=0&namespace=acl"
    server.execute(
        *command("init", "--connect", url, "--print").stdout.replace("your_user", "app on >right-horse").split()
    )
    with tenure.connect(url) as coordinator, held(coordinator):
        assert [lease.name for lease in coordinator.leases()] == ["job"]
    with pytest.raises(AuthenticationError) as raised:
        tenure.connect(url.replace("right", "wrong"))
    assert "horse" not in str(raised.value)


def test_doctor_finds_eviction_and_a_replica(server: Redis) -> None:
    with Redis("maxmemory 64mb", "maxmemory-policy allkeys-lru").running() as own:
        examined = command("doctor", "--connect", own.url)
        assert examined.returncode == 1
        assert all(
            words in examined.stdout
            for words in ("Eviction", "grants no leases for another", "The store may lose writes")
        )
        own.execute("REPLICAOF", "127.0.0.1", server.port)
        refusal(lambda: tenure.connect(own.url, timeout=0.5), "replica")
        own.execute("REPLICAOF", "NO", "ONE")


def test_scan_cost_is_independent_of_other_keys(server: Redis) -> None:
    with opened(server.url, "listing") as store:
        finished = [part for number in range(20_000) for part in (0, f"r/done/{number} {'0' * 16}{{}}")]
        server.execute("ZADD", "tenure:listing", *finished)
        put(store, "r/open/1")
        server.execute("CONFIG", "RESETSTAT")
        found, cursor = store.scan("r/open/", None, TIMEOUT_S)
    assert (list(found), cursor) == (["r/open/1"], None)
    calls = re.findall(r"cmdstat_(\w+):calls=(\d+)", server.execute("INFO", "commandstats"))
    # One ZRANGEBYLEX reads the epoch, and the other reads the page.
    assert dict(calls) == {"evalsha": "1", "info": "1", "time": "1", "zrangebylex": "2"}


def test_batch_is_one_request(server: Redis) -> None:
    with opened(server.url, "batch") as store:
        server.execute("CONFIG", "RESETSTAT")
        store.many([*(Swap(f"n/{number}", None, document()) for number in range(63)), Read("n/a")], TIMEOUT_S)
    assert info(server, "commandstats")["cmdstat_evalsha"].startswith("calls=1,")


def test_out_of_memory_fails_only_the_write_in_a_batch() -> None:
    with Redis().running() as own, opened(own.url) as store:
        kept, deleted = put(store, "n/kept"), put(store, "n/deleted")
        own.execute("CONFIG", "SET", "maxmemory", 1)
        requests = [Swap("n/kept", kept.version, document()), Swap("n/deleted", deleted.version, None), Read("n/kept")]
        refused, deletion, seen = cast(Any, store.many(cast(Any, requests), TIMEOUT_S))
    assert isinstance(refused, tenure.Unavailable)
    assert (deletion[0], seen.version) == (True, kept.version)


@pytest.mark.shows("T10")
def test_server_that_refuses_only_writes_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "tenure")
    with Redis().running() as own, tenure.connect(f"{own.url}?grace=0", timeout=60) as coordinator:
        own.execute("CONFIG", "SET", "maxmemory", 1)
        with ThreadPoolExecutor(4) as threads:
            writes = [threads.submit(coordinator.records.put, f"key{number}", b"") for number in range(4)]

            def has_refused_many_writes() -> bool:
                coordinator.records.get("key")
                return int(info(own, "errorstats").get("errorstat_OOM", "count=0").removeprefix("count=")) >= 16

            eventually(has_refused_many_writes, 30)
            own.execute("CONFIG", "SET", "maxmemory", 0)
            for write in writes:
                write.result()
    logs.flush(30)
    events = [message.split()[0] for message in caplog.messages if "reachable" in message]
    assert events == ["store.unreachable", "store.reachable"]


def test_key_of_another_type_is_refused_and_left_alone(server: Redis) -> None:
    server.execute("HSET", "tenure:hash", "root", "{}")
    with pytest.raises(tenure.UsageError, match="belongs to another program"):
        tenure.connect(server.url, namespace="hash")
    assert server.execute("HGETALL", "tenure:hash") == ["root", "{}"]


def test_redis_py_pool_parameters_are_accepted(server: Redis) -> None:
    parameters = (
        "max_connections=20&timeout=5&health_check_interval=30&retry_on_timeout=true&socket_timeout=5&protocol=3"
        "&socket_connect_timeout=5&socket_keepalive=true&client_name=shop&decode_responses=true&encoding=utf-8&db=2"
    )
    with tenure.connect(f"{server.url}?grace=0&{parameters}") as coordinator:
        assert coordinator.records.put("key", b"value") == coordinator.records.get("key")
