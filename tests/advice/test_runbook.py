"""Each incident of docs/runbook/ is staged, prints what its page shows, and ends when that page is followed."""

from __future__ import annotations

import os
import re
import shutil
import signal
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from tests.advice.night import Night
from tests.advice.support import Operator
from tests.cluster.faults.support_machine import small_disk
from tests.docs.support_terminals import Reader, Terminal, create_credentials, wait_for_more
from tests.stores.support_postgresql import DurablePostgres, disconnect, promote, url_of_both
from tests.stores.support_servers import Redis
from tests.support import eventually
from tests.support.certificates import Authority

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(600)]


def suggested_time(incident: str) -> str:
    (time,) = re.findall(r"--restored-to (2\S+Z)", incident)
    return str(time)


@pytest.fixture
def night(operator: Operator, tmp_path: Path) -> Iterator[Night]:
    with Reader(tmp_path) as reader:
        create_credentials(reader)
        yield Night(reader, operator)


@pytest.fixture
def node(night: Night) -> Terminal:
    started = night.node()
    night.connect("127.0.0.1:7101")
    night.sees("no problems")
    return started


@pytest.fixture
def replicas(night: Night) -> list[Terminal]:
    started = [night.replica(number, "consumer mail") for number in (1, 2, 3)]
    night.sees("1 more failure", "status")
    night.sees("mail", "jobs list")
    night.sees(" led ", "elections")
    return started


@pytest.mark.usefixtures("node")
def test_work_has_stopped(night: Night) -> None:
    worker = night.worker("consumer")
    night.sees(" led ", "elections")
    worker.end(signal.SIGKILL)
    night.sees("consumer: dead")
    night.run("elections", None)
    night.reads("consumed a batch", night.worker("consumer"))
    night.sees("no problems")
    night.sees(" led ", "elections")
    # The report of the first success follows the batch, and only its time ends in Z.
    night.sees("Z ", "elections")
    night.matches_the_page("consumer: dead", "1 election")


@pytest.mark.usefixtures("node")
def test_leader_is_paused_again_and_again(night: Night) -> None:
    worker = night.worker("consumer")
    for _ in range(4):
        wait_for_more(worker, "consumed a batch")
        worker.process.send_signal(signal.SIGSTOP)
        night.sees("0 leases", "leases")
        worker.process.send_signal(signal.SIGCONT)
        night.sees(" led ", "elections")
    night.reads("lease.lost", worker)
    night.sees("consumer: flapping")
    night.run("leases --history consumer")
    night.matches_the_page("consumer: flapping", "lease.lost", "why it ended")


@pytest.mark.usefixtures("node")
def test_there_is_a_second_group(night: Night) -> None:
    second = night.node(2)
    night.connect("127.0.0.1:7101,127.0.0.1:7102")
    night.sees("second_group")
    shown = [night.run(f"status --connect 127.0.0.1:{port}") for port in night.reader.ports[:2]]
    assert len({re.findall(r"cluster id +(\S+)", each)[0] for each in shown}) == 2
    second.end()
    night.sees("no problems")
    night.matches_the_page("second_group")


@pytest.mark.usefixtures("node")
def test_job_fails_is_in_doubt_and_runs_twice(night: Night) -> None:
    broken, slow = (night.reader.directory / name for name in ("broken", "slow"))
    broken.touch()
    frozen = night.worker("mail")
    night.sees("mail", "jobs list")
    night.run("jobs submit mail order-17")
    night.sees("mail: failed")
    broken.unlink()
    slow.touch()
    night.run("jobs retry mail order-17")
    night.reads("sending order-17", frozen)
    frozen.process.send_signal(signal.SIGSTOP)
    slow.unlink()
    other = night.worker("mail")
    night.sees("mail: in_doubt")
    night.run("jobs show mail order-17", None)
    # The page warns against this, because the first worker is only frozen.
    night.run("jobs resolve mail order-17 --not-done --yes")
    night.reads("sending order-17", other)
    frozen.process.send_signal(signal.SIGCONT)
    night.sees("mail: duplicate")
    night.run("jobs dismiss mail --only duplicates")
    night.sees("no problems")
    night.matches_the_page("mail: failed", "jobs show mail order-17", "mail: duplicate")


@pytest.mark.shows("T20")
@pytest.mark.usefixtures("node")
def test_run_hangs(night: Night) -> None:
    slow = night.reader.directory / "slow"
    slow.touch()
    stuck = night.worker("export")
    night.sees("export", "jobs list")
    night.run("jobs submit export order-17")
    night.reads("sending order-17", stuck)
    night.sees(f":{stuck.process.pid} for ")
    stuck.process.terminate()
    night.reads("job.delays_shutdown", stuck)
    stuck.end(signal.SIGKILL)
    slow.unlink()
    other = night.worker("export")
    night.sees("done", "jobs list export")
    night.sees("no problems")
    assert ("collected" in other.printed(), "sending" in other.printed()) == (False, True)
    night.matches_the_page("export: too_long")


@pytest.mark.shows("T20")
@pytest.mark.usefixtures("node")
@pytest.mark.parametrize("remedy", ["kill", "revoke"])
def test_lock_is_stuck(night: Night, remedy: str) -> None:
    (night.reader.directory / "slow").touch()
    holder = night.worker("count")
    night.sees("count", "jobs list")
    night.run("jobs submit count order-17")
    night.sees(f":{holder.process.pid} ", "leases --prefix stock")
    eventually(lambda: " ms " not in night.run("leases --prefix stock"), 30, "the lock has been held for a second")
    if remedy == "kill":
        holder.end(signal.SIGKILL)
    else:
        night.run("revoke stock")
    night.sees("0 leases", "leases --prefix stock")
    night.matches_the_page("leases --prefix stock")


def test_secret_file_cannot_be_read(night: Night) -> None:
    secret = night.reader.directory / "shop.secret"
    secret.chmod(0)
    # Root can only read such a file because of its capabilities.
    as_user = "setpriv --bounding-set -dac_override,-dac_read_search" if os.geteuid() == 0 else ""
    command = f"TENURE_SECRET_FILE=shop.secret {as_user} tenure status --connect 127.0.0.1:7101"
    night.reads("Permission denied", night.reader.start(command))
    night.matches_the_page("Permission denied")


@pytest.mark.usefixtures("node")
def test_schedule_misses_its_time(night: Night) -> None:
    worker = night.worker("report")
    night.reads("reported", worker)
    worker.end()
    night.sees("report: no_worker")
    worker = night.worker("report")
    (due,) = re.findall(r"--due (\S+)'", night.sees("report: skipped"))
    night.run("jobs show report", None)
    night.run(f"jobs run report --due {due}")
    night.reads(f"reported {due}", worker)
    night.run("jobs dismiss report --only skipped")
    night.sees("no problems")
    night.matches_the_page("report: no_worker", "report: skipped")


def test_database_is_down(night: Night) -> None:
    with DurablePostgres().running() as server:
        night.connect(server.url)
        worker = night.worker("consumer")
        night.reads("consumed a batch", worker)
        server.stop()
        night.sees("Connection refused")
        night.reads("lease.lost", worker)
        server.start()
        night.sees("recovering")
        night.sees("no problems\n")
        wait_for_more(worker, "consumed a batch")
    night.matches_the_page("postgresql: unreachable")


def test_machine_loses_its_disk(night: Night, replicas: list[Terminal]) -> None:
    replicas[2].end(signal.SIGKILL)
    shutil.rmtree(night.reader.directory / "data-3")
    night.sees("voter_missing")
    night.replica(3)
    night.sees("1 more failure", "status")
    night.sees("no problems")
    night.matches_the_page("voter_missing", "1 more failure")


def test_power_fails(night: Night, replicas: list[Terminal]) -> None:
    for each in replicas:
        each.end(signal.SIGKILL)
    night.replica(1)
    night.sees("waiting for the data of")
    night.run("status --timeout 3", None)
    for number in (2, 3):
        night.replica(number)
    night.sees("no problems\n")
    assert "no incident" in night.run("incident")
    night.matches_the_page("raft: no_quorum")


@pytest.mark.shows("T21")
def test_group_is_shut_down_one_replica_after_the_other(night: Night, replicas: list[Terminal]) -> None:
    night.run("jobs submit mail order-17")
    night.sees("done", "jobs list mail")
    for each in replicas:
        each.process.terminate()
        each.process.wait(120)
    for number in (1, 2):
        night.replica(number)
    night.sees(f"waiting for the data of 127.0.0.1:{night.reader.ports[2]}.")
    night.replica(3)
    night.sees("1 more failure", "status")
    assert "no incident" in night.run("incident")
    assert "done" in night.run("jobs show mail order-17")


def test_majority_is_lost(night: Night, replicas: list[Terminal]) -> None:
    for number in (2, 3):
        replicas[number - 1].end(signal.SIGKILL)
        shutil.rmtree(night.reader.directory / f"data-{number}")
    night.sees("tenure recover")
    night.run("recover")
    night.run("recover --yes")
    for number in (2, 3):
        night.replica(number)
    night.sees("raft: incident")
    night.run(f"incident --restored-to {suggested_time(night.run('incident', 1))} --yes")
    night.sees("no problems\n")
    night.sees(" led ", "elections")
    night.matches_the_page("$ tenure recover\n", "$ tenure recover --yes")


def test_replica_never_becomes_ready(night: Night) -> None:
    first = night.replica(1)
    night.replica(2)
    night.reads("replica.waiting", first)
    night.sees(f"{night.reader.ports[2]}, which does not respond")
    night.reads("which does not respond", first)
    night.replica(3)
    night.sees("1 more failure", "status")
    night.matches_the_page("replica.waiting")


def test_disk_is_full(night: Night) -> None:
    with small_disk(night.reader.directory / "data-1", 256 << 20) as disk:
        node = night.node(prefix=" ".join(disk.prefix))
        night.connect("127.0.0.1:7101")
        night.sees("no problems")
        log = disk.inside / "application.log"
        log.write_bytes(bytes(shutil.disk_usage(disk.inside).free - (20 << 20)))
        night.sees("storage_nearly_full")
        log.unlink()
        night.sees("no problems")
        node.end()
    night.matches_the_page("MiB left")


def test_redis_is_full(night: Night) -> None:
    with Redis("appendonly yes", "maxmemory 20mb").running() as server:
        night.connect(server.url)
        night.run("init")
        server.execute("SETRANGE", "cache", 17 << 20, "x")
        server.execute("CONFIG", "SET", "maxmemory", int(server.execute("MEMORY", "STATS")[3] / 0.95))
        night.sees("storage_nearly_full")
        server.execute("CONFIG", "SET", "maxmemory", "2gb")
        night.sees("no problems")
    night.matches_the_page("redis: storage_nearly_full")


def test_database_fails_over(night: Night) -> None:
    with DurablePostgres().running() as primary, DurablePostgres(primary).running() as standby:
        night.connect(url_of_both(primary, standby, 30))
        worker = night.worker("mail")
        night.sees("mail", "jobs list")
        worker.end()
        night.run("jobs submit mail order-17")
        disconnect(primary, standby)
        worker = night.worker("mail")
        night.reads("sending order-17", worker)
        primary.stop()
        promote(standby)
        night.sees("recovering")
        night.sees("postgresql: incident")
        since = suggested_time(night.sees("1 run of mail", "incident"))
        night.run(f"incident --restored-to {since} --yes")
        night.sees("mail: in_doubt")
        night.run("jobs resolve mail order-17 --done --result null")
        night.sees("no problems")
        assert worker.printed().count("sending order-17") == 1
    night.matches_the_page("postgresql: recovering", "postgresql: incident", "Held so far")


def test_certificate_expires(night: Night) -> None:
    authority = Authority(night.reader.directory)
    client = authority.issue("client")
    night.variables.update(TENURE_TLS_CERT=client.cert, TENURE_TLS_KEY=client.key, TENURE_TLS_CA=client.ca)
    files = authority.issue("node", "127.0.0.1", ends_in=timedelta(seconds=60))
    (night.reader.directory / "node.pem").symlink_to(files.cert)
    night.node(options="--tls-cert node.pem --tls-key ours-node.key --tls-ca ours-ca.pem")
    night.connect("127.0.0.1:7101")
    night.sees("certificate_expiring")
    night.sees("has expired")
    authority.issue("node", "127.0.0.1")
    night.sees("no problems")
    night.matches_the_page("certificate_expiring", "has expired")
