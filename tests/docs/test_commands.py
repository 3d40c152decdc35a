"""Runs the programs and commands of docs/commands.md, with the guide's secret."""

from __future__ import annotations

import re
import signal
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.markdown import examples, typed
from tests.docs.support_deployment import documents
from tests.docs.support_terminals import (
    Reader,
    Terminal,
    as_replica,
    create_credentials,
    the_one_of,
)
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.project_files import read

EXAMPLES = examples("docs/commands.md")
SHOP = "def consume_batch():\n    print('a batch', flush=True)\n"
SHOPS = {"blocking": SHOP, "asyncio": f"async {SHOP}"}
NUMBERS = (1, 2, 3)
USES_TENURE = """#!/usr/bin/env python
import signal, tenure
print("sees a leader:", tenure.{opens}.state("consumer").leader is not None, flush=True)
signal.pause()
"""


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with Reader(tmp_path, free_ports(6), TENURE_TIMEOUT="30") as reader:
        create_credentials(reader)
        yield reader


def answers(port: int, path: str) -> bool:
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=30).close()
    except OSError:
        return False
    return True


def start_replicas(reader: Reader, command: str) -> list[Terminal]:
    """Start three replicas, and wait until both probes of each succeed."""
    replicas = [reader.start(as_replica(f"TENURE_METRICS=127.0.0.1:710{3 + n} {command}", n)) for n in NUMBERS]
    eventually(lambda: all(answers(port, path) for port in reader.ports[3:] for path in ("/metrics", "/ready")), 60.0)
    return replicas


@pytest.mark.parametrize("form", SHOPS)
def test_program_runs_on_a_laptop(reader: Reader, form: str) -> None:
    reader.save("shop.py", SHOPS[form])
    reader.save("consumer.py", EXAMPLES[form])
    daemon = the_one_of([reader.start("exec env " + typed("docs/commands.md", "TENURE_SINGLE"))], "a batch")
    daemon.end()
    assert daemon.process.returncode == 0


@pytest.mark.shows("P12")
@pytest.mark.parametrize("form", [pytest.param("blocking", marks=pytest.mark.campaign), "asyncio"])
def test_replicas_become_ready_and_hand_over(reader: Reader, form: str) -> None:
    reader.save("shop.py", SHOPS[form])
    reader.save("consumer.py", EXAMPLES[form])
    replicas = start_replicas(reader, "python consumer.py")
    leader = the_one_of(replicas, "a batch")
    leader.process.send_signal(signal.SIGTERM)
    the_one_of([each for each in replicas if each is not leader], "a batch")
    assert leader.process.wait(60) == 0


@pytest.mark.shows("P15", "S10")
def test_three_terminals_elect_one_and_hand_over(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        reader.run(typed("docs/commands.md", "openssl rand"))
        export, line = typed("docs/commands.md", "tenure run clock").splitlines()
        replicas = [reader.start(f"{export}\nexec env {line.replace('7101', f'710{number}')}") for number in NUMBERS]
        leader = the_one_of(replicas, "this replica leads 'clock'")
        standbys = [each for each in replicas if each is not leader]
        elections = f"{export}\n" + typed("docs/commands.md", "tenure elections")
        eventually(lambda: all(f":{each.process.pid}" in reader.run(elections) for each in replicas), 60.0)
        leader.process.send_signal(signal.SIGINT)
        the_one_of(standbys, "this replica leads 'clock'")
        assert leader.process.wait(60) == 0


@pytest.mark.campaign
def test_program_returns_to_the_preferred_replica(tmp_path: Path) -> None:
    line = "exec " + typed("docs/commands.md", "--rank 1").replace("after 30", "after 0.2")
    with Reader(tmp_path, TENURE_CONNECT="sqlite:///tenure.db") as reader:
        reader.save("consume", read("deploy/daemon/consume"))
        worse = the_one_of([reader.start(line.replace("rank 1", "rank 2"))], "working with token")
        the_one_of([reader.start(line)], "working with token")
        assert "stopping" in worse.printed()


@pytest.mark.shows("P15", "Q6")
@pytest.mark.parametrize("status", [3, pytest.param(0, marks=pytest.mark.campaign)])
def test_health_reports_a_command_that_keeps_exiting(tmp_path: Path, status: int) -> None:
    with Reader(tmp_path, TENURE_CONNECT="sqlite:///tenure.db") as reader:
        reader.save("consume", f"#!/bin/sh\nexit {status}\n")
        replica = reader.start("exec tenure run consumer -- ./consume")
        # The third failure has been published by the time of the fourth.
        the_one_of([replica], "a standby again in 8 s")
        assert re.search(
            f"The command has failed .* the command exited with status {status}", reader.run("tenure health", 1)
        )
        assert replica.process.poll() is None


def test_program_shares_the_node_through_its_variables(reader: Reader) -> None:
    reader.save("consume", USES_TENURE.format(opens="join()"))
    variables = "TENURE_LISTEN=127.0.0.1:7101 TENURE_SINGLE=1 TENURE_SECRET_FILE=shop.secret"
    the_one_of([reader.start(f"exec env {variables} tenure run consumer -- ./consume")], "sees a leader: True")


@pytest.mark.campaign
def test_program_can_have_a_backend_of_its_own(reader: Reader) -> None:
    reader.save("consume", USES_TENURE.format(opens="connect('sqlite:///own.db')"))
    the_one_of(start_replicas(reader, typed("docs/commands.md", "env -u")), "sees a leader: False")


def test_manifests_are_those_of_the_guide_without_its_web_server() -> None:
    discovery, _, budget = documents("deploy/embedded/services.yaml")
    (stateful_set,) = documents("deploy/embedded/statefulset.yaml")
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    container["image"] = "consumer:1.0"
    # A daemon is a process of its own, so its threads cannot delay the node.
    left_out = ("SHOP_", "TENURE_NODE_PROCESS")
    container["env"] = [each for each in container["env"] if not each["name"].startswith(left_out)]
    container["readinessProbe"]["httpGet"]["path"] = "/ready"
    container["livenessProbe"]["httpGet"]["path"] = "/metrics"
    del container["lifecycle"]
    assert documents("deploy/daemon/kubernetes.yaml") == [discovery, budget, stateful_set]


def test_compose_file_of_the_guide_has_what_the_page_changes() -> None:
    assert all(old in read("deploy/embedded/compose.yaml") for old in (":8000/readyz", "SHOP_PASSWORD"))
