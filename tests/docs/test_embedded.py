"""Tests docs/embedded.md and the files in ``deploy/embedded/``. test_kubernetes.py applies the manifests."""

from __future__ import annotations

import ast
import re
import signal
import socket
import urllib.error
from pathlib import Path

import pytest

import tenure
from tests.cluster.support_metrics import fetch
from tests.docs.markdown import examples, rows, typed
from tests.docs.support_terminals import Reader, Terminal, as_replica, wait_for_more
from tests.docs.test_deployment import documents
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.project_files import ROOT, files, nodes, read

SECRET = "a secret of enough bytes"
EXAMPLES = examples("docs/embedded.md")
SHOP = """
import time

def consume_batch():
    print("batch begins", flush=True)
    time.sleep(0.5)
    print("batch ends", flush=True)
"""


def probe(port: int, path: str) -> int | None:
    """Return the HTTP status, or None if the port is closed."""
    try:
        fetch(f"http://127.0.0.1:{port}{path}")
    except urllib.error.HTTPError as error:
        return error.code
    except urllib.error.URLError:
        return None
    return 200


def tokens(replica: Terminal) -> list[int]:
    return [int(token) for token in re.findall(r"under token (\d+)\n", replica.printed())]


def test_example_application_forms_hands_over_its_vote_and_is_recovered(tmp_path: Path) -> None:
    (deployment,) = documents("deploy/embedded/deployment.yaml")
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    ready, live = (container[name]["httpGet"]["path"] for name in ("readinessProbe", "livenessProbe"))
    ports = free_ports(8)
    addresses, http = [f"127.0.0.1:{port}" for port in ports[:4]], ports[4:]
    secret = tmp_path / "shop.secret"
    secret.write_text(SECRET)
    with Reader(tmp_path, ports, TENURE_SECRET_FILE=str(secret)) as reader:

        def start(number: int, listed: list[str]) -> Terminal:
            return reader.start(
                f"TENURE_LISTEN={addresses[number]} TENURE_DISCOVER={','.join(listed)} TENURE_DATA_DIR=data-{number} "
                f"PORT={http[number]} exec python {ROOT}/deploy/embedded/app.py"
            )

        # An address that does not respond may hide a group.
        with socket.create_server(("127.0.0.1", ports[1])):
            replicas = [start(0, addresses[:3])]
            eventually(lambda: probe(http[0], live) == 200, 30, "a replica without a group is alive")
            assert probe(http[0], ready) == 503
        replicas += [start(1, addresses[:3]), start(2, addresses[:3]), start(3, addresses)]
        eventually(lambda: all(probe(port, ready) == 200 for port in http), 60, "all replicas are ready")
        eventually(lambda: any(map(tokens, replicas)), 30, "the schedule runs")

        with tenure.connect(addresses[0], secret=SECRET, timeout=30) as client:
            eventually(lambda: len(client.members.list()) == 4, 30, "the spare has found the group")
            replicas[1].end(signal.SIGTERM)
            assert replicas[1].process.returncode == 0
            voters = {member.node_id for member in client.members.list() if member.voter}
        assert voters == set(addresses) - {addresses[1]}

        for replica in replicas[2:]:
            replica.end(signal.SIGKILL)
        with tenure.connect(addresses[0], secret=SECRET, timeout=30) as client:
            eventually(lambda: not client.ready(), 30, "the survivor has no quorum")
            assert probe(http[0], ready) == probe(http[0], live) == 200
            reader.run(typed("docs/embedded.md", "tenure recover").replace("shop:", "127.0.0.1:"))
            eventually(lambda: client.status().has_quorum, 30, "the survivor leads again")


def test_join_example_names_a_missing_replica_and_stops_on_sigterm(tmp_path: Path) -> None:
    with Reader(tmp_path, SHOP_SECRET=SECRET) as reader:
        reader.save("app.py", EXAMPLES["join"].replace("shop:", "127.0.0.1:").replace("0.0.0.0", "127.0.0.1"))
        replica = reader.start("exec python app.py")
        eventually(lambda: "needs 3 replicas, but discovery lists only 1" in replica.printed(), 30, "it warns")
        replica.end(signal.SIGTERM)
        assert replica.process.returncode == 0


def test_consumer_runs_on_the_preferred_replica_and_finishes_its_batch_on_sigterm(tmp_path: Path) -> None:
    assert set(EXAMPLES) == {"join", "consumer"}
    program = EXAMPLES["consumer"].replace("preempt_after=30", "preempt_after=1")
    assert len([line for line in program.splitlines() if line and "import " not in line]) <= 10
    with Reader(tmp_path, SHOP_SECRET=SECRET) as reader:
        reader.save("shop.py", SHOP)
        for number in (1, 2, 3):
            reader.save(f"app{number}.py", as_replica(program, number))
        _, second, best = (reader.start(f"RANK={4 - number} exec python app{number}.py") for number in (1, 2, 3))
        wait_for_more(best, "batch begins")
        best.end(signal.SIGTERM)
        assert best.process.returncode == 0
        assert best.printed().count("batch begins") == best.printed().count("batch ends")
        wait_for_more(second, "batch begins")


@pytest.mark.quick
def test_documented_waiting_reasons_exist() -> None:
    texts = [
        node.value
        for name in files("cluster/group", "cluster/replica", "cluster/net")
        for node in nodes(name)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]
    reasons = [cells[0].strip("`") for cells in rows("docs/embedded.md", "## If a replica keeps waiting")]
    assert reasons
    assert not [reason for reason in reasons if not any(reason in text for text in texts)]


@pytest.mark.quick
def test_grace_periods_cover_the_drain_and_the_application_gets_its_variables() -> None:
    program = read("deploy/embedded/app.py")
    (drain_s,) = map(int, re.findall(r"drain_timeout=(\d+)", program))
    required = set(re.findall(r'environ\["(\w+)"\]', program))
    required -= set(re.findall(r"^ENV (\w+)=", read("deploy/embedded/Containerfile"), re.MULTILINE))
    for name in ("deployment", "statefulset"):
        pod = documents(f"deploy/embedded/{name}.yaml")[0]["spec"]["template"]["spec"]
        assert pod["terminationGracePeriodSeconds"] > drain_s
        assert required <= {each["name"] for each in pod["containers"][0]["env"]}
    service = documents("deploy/embedded/compose.yaml")[0]["services"]["shop"]
    assert int(service["stop_grace_period"].removesuffix("s")) > drain_s
    assert required <= service["environment"].keys()
