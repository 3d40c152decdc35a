"""Runs each program of docs/consumers.md as printed, on three replicas and its real server, under faults."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.cluster.faults.support_netns import inside, network
from tests.docs.consumers.brokers import BROKERS, RabbitMQ, RedisStream
from tests.docs.consumers.service import HEALTHY, PATIENCE_S, PREFETCH, Service, running_service
from tests.docs.markdown import examples
from tests.docs.support_terminals import needs
from tests.support import eventually

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(900)]

FAILING = "election consumer: failing"
# Longer than the 30 seconds after which a function that sends heartbeats counts as working.
STOPPAGE_S = 45
# Longer than the programs' timeout and all their keepalives.
QUIET_S = 75


@pytest.fixture(params=BROKERS)
def service(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Service]:
    with running_service(request.param, tmp_path) as service:
        yield service


@pytest.fixture
def private_network() -> Iterator[None]:
    """Request this before ``service``, to give its processes a loopback interface and a firewall of their own."""
    needs("nft", "ss")
    with network(0) as made, inside(made.hub):
        yield


def drop_packets(ports: Sequence[object]) -> None:
    """Silence these ports in both directions. A proxy could not do that, because its kernel would answer for it."""
    listed = ", ".join(map(str, ports))
    rules = f"tcp sport {{ {listed} }} drop; tcp dport {{ {listed} }} drop;"
    subprocess.run(
        ["nft", f"table ip faults {{ chain in {{ type filter hook input priority 0; {rules} }}; }}"], check=True
    )


def repeats_after_restart(service: Service) -> int:
    """A leader may go on with what it has prefetched, until it notices that its acknowledgments do not arrive."""
    return service.published if service.broker.forgets_acknowledgments else PREFETCH


@pytest.mark.full
def test_every_program_has_a_broker() -> None:
    # test_outbox.py runs "relay" and "drain".
    assert set(examples("docs/consumers.md")) == {*BROKERS, "relay", "drain"}


@pytest.mark.full
@pytest.mark.shows("U7")
# RabbitMQ takes too long to start for the full tier.
@pytest.mark.parametrize(
    "service",
    [pytest.param(name, marks=[pytest.mark.campaign] if name == "rabbitmq" else []) for name in BROKERS],
    indirect=True,
)
def test_handover_in_the_middle_of_a_message(service: Service) -> None:
    with service.busy_leader() as leader:
        leader.process.terminate()
    assert leader.process.wait(PATIENCE_S) == 0
    service.await_handled()
    assert service.leader() is not leader, "the old leader has worked through the whole backlog"
    service.finish(repeats=0)


@pytest.mark.shows("U7")
@pytest.mark.no_stalls("two of the programs give their server only a second to read the last acknowledgment")
def test_rolling_restarts_of_busy_and_idle_leaders(service: Service) -> None:
    # The backlog overflows the sockets' buffers, so the server is still sending when a leader closes its connection.
    service.message_size = 500_000
    for is_busy in (True, False) * 3:
        if is_busy:
            with service.busy_leader() as leader:
                leader.process.terminate()
        else:
            leader = service.leader()
            leader.process.terminate()
        assert leader.process.wait(PATIENCE_S) == 0
        service.start_replica()
        service.publish(3)
        service.await_handled()
    service.finish(repeats=0)
    assert not [replica.printed() for replica in service.replicas if "Traceback" in replica.printed()]


@pytest.mark.full
@pytest.mark.shows("V17")
@pytest.mark.parametrize("service", ["redis"], indirect=True)
def test_pending_entries_that_were_trimmed_are_logged_and_passed(service: Service) -> None:
    assert isinstance(service.broker, RedisStream)
    with service.busy_leader():
        held = service.numbers("begin")[-1]
        # One read delivers the rest to the leader's name, as if it had fetched them itself.
        service.broker.execute("XREADGROUP", "GROUP", "shop", "leader", "STREAMS", "orders", ">")
        service.broker.execute("XTRIM", "orders", "MAXLEN", "2")
    service.await_handled()
    service.await_health(HEALTHY)
    handled = service.numbers("end")
    assert handled == sorted(set(handled))
    assert set(handled) >= {*range(1, held + 1), service.published - 1, service.published}
    logged = sum(replica.printed().count("was deleted from the stream") for replica in service.replicas)
    assert logged == service.published - len(handled) > 0


def test_killed_leader(service: Service) -> None:
    with service.busy_leader() as leader:
        leader.end(signal.SIGKILL)
    service.finish(repeats=service.broker.acknowledged_together)


@pytest.mark.shows("U8")
def test_frozen_leader_is_not_overtaken_and_drops_what_it_has_prefetched(service: Service) -> None:
    with service.busy_leader() as leader:
        leader.process.send_signal(signal.SIGSTOP)
    service.await_handled()
    leader.process.send_signal(signal.SIGCONT)
    eventually(lambda: "leader.term_ended" in leader.printed(), PATIENCE_S, "the old leader notices")
    service.finish(repeats=service.broker.acknowledged_together)


def test_restart_of_the_broker(service: Service) -> None:
    with service.busy_leader():
        service.broker.restart()
    service.finish(repeats_after_restart(service))


@pytest.mark.shows("U6")
def test_outage_of_the_broker_is_reported(service: Service) -> None:
    service.broker.stop()
    service.await_health(FAILING)
    service.assert_health_stays(FAILING, STOPPAGE_S)
    service.broker.start()
    service.finish(repeats_after_restart(service))


@pytest.mark.shows("U7")
def test_quiet_period_is_not_reported(service: Service) -> None:
    leader = service.leader()
    service.assert_health_stays(HEALTHY, QUIET_S)
    assert "leader.term_ended" not in leader.printed()
    service.finish(repeats=0)


@pytest.mark.shows("U6")
def test_poison_message_is_reported_and_not_skipped(service: Service) -> None:
    with service.backlog("poison") as number:
        service.await_health(FAILING)
        service.await_health(f"cannot handle message {number}")
        service.assert_health_stays(FAILING, STOPPAGE_S)
        assert max(service.numbers("begin")) == number - 1
    # Each attempt repeats the beginning of a transaction.
    attempts = sum(replica.printed().count("leader.elected") for replica in service.replicas)
    service.finish(repeats=(service.broker.acknowledged_together - 1) * attempts)


@pytest.mark.shows("U8")
def test_half_dead_connection_is_replaced(private_network: None, service: Service) -> None:
    command = ["ss", "-Htn", "state", "established", f"dport = :{service.broker.port}"]
    connections = subprocess.check_output(command, text=True).splitlines()
    drop_packets([line.split()[2].rpartition(":")[2] for line in connections])
    service.finish(repeats=service.broker.acknowledged_together)


@pytest.mark.shows("U8")
def test_silent_broker_is_reported(private_network: None, service: Service) -> None:
    drop_packets([service.broker.port])
    service.await_health(FAILING)
    service.assert_health_stays(FAILING, STOPPAGE_S)
    subprocess.run(["nft", "delete table ip faults"], check=True)
    service.finish(repeats=service.broker.acknowledged_together)


@pytest.mark.parametrize("service", ["rabbitmq"], indirect=True)
def test_consumer_that_the_broker_cancels_subscribes_again(service: Service) -> None:
    assert isinstance(service.broker, RabbitMQ)
    service.broker.delete_queue()
    service.finish(repeats=0)
