"""Follows docs/raft-group.md with the service in ``deploy/embedded/``. tests/system/platforms runs its containers."""

from __future__ import annotations

import re
import runpy
import signal
from collections.abc import Iterator
from datetime import datetime, timezone
from pathlib import Path

import pytest

import tenure
from tests.cluster.support_metrics import probe
from tests.docs.markdown import examples, rows, typed
from tests.docs.support_deployment import documents, variables
from tests.docs.support_terminals import Reader, Terminal, needs, wait_for_more
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.project_files import ROOT, files, read

EXAMPLES = examples("docs/raft-group.md")
APP = read("deploy/embedded/app.py")
IMAGE = read("deploy/embedded/Containerfile")


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """A reader in a copy of the example."""
    with Reader(tmp_path) as checkout:
        for name in files("deploy/embedded"):
            checkout.save(name, read(name))
        directory = checkout.run(typed("docs/raft-group.md", "cp -r") + "\npwd").strip()
    settings = {"SHOP_PAUSE": "0.2", "TENURE_TIMEOUT": "30", "PYTEST_ADDOPTS": f"--basetemp={tmp_path}/inner"}
    with Reader(Path(directory), free_ports(8), **settings) as reader:
        yield reader


def stop(replica: Terminal) -> None:
    replica.process.terminate()
    assert replica.process.wait(120) == 0


def test_code_in_the_guide_is_the_code_of_the_example() -> None:
    source = APP + read("deploy/embedded/test_app.py")
    # test_embedded.py runs "join".
    assert [name for name, code in EXAMPLES.items() if code not in source] == ["release", "join"]


def test_manifests_fit_the_service() -> None:
    image = variables("\n".join(re.findall(r"^ENV (.+)", IMAGE, re.MULTILINE)))
    (copied,) = re.findall(r"^COPY (.+) \S+$", IMAGE, re.MULTILINE)
    assert set(copied.split()) == {Path(name).name for name in files("deploy/embedded") if "test" not in name}
    documented = {
        name.strip("`") for cells in rows("docs/raft-group.md", "## Deploy it") for name in cells[0].split(", ")
    }
    required = {*re.findall(r'environ\["(\w+)"\]', APP), *documented} - image.keys()
    routes = {handler: path for path, handler in re.findall(r'add_route\("(.+)", background\.(\w+)\)', APP)}
    graceful_s = runpy.run_path(str(ROOT / "deploy/embedded/gunicorn.conf.py"))["graceful_timeout"]
    assert graceful_s > int(image["TENURE_DRAIN_TIMEOUT"])
    for name in ("deployment", "statefulset"):
        pod = documents(f"deploy/embedded/{name}.yaml")[0]["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        assert pod["terminationGracePeriodSeconds"] > graceful_s
        assert required <= {each["name"] for each in container["env"]}
        assert {"name": "http", "containerPort": int(image["PORT"])} in container["ports"]
        assert container["readinessProbe"]["httpGet"]["path"] == routes["readyz"]
        assert container["livenessProbe"]["httpGet"]["path"] == routes["healthz"]
    service = documents("deploy/embedded/compose.yaml")[0]["services"]["shop"]
    assert int(service["stop_grace_period"].removesuffix("s")) > graceful_s
    assert required <= service["environment"].keys()
    assert f":{image['PORT']}{routes['readyz']}'" in service["healthcheck"]["test"][-1]


def test_secrets_stay_private_when_they_are_changed(tmp_path: Path) -> None:
    needs("openssl")
    with Reader(tmp_path) as reader:
        for commands in (
            typed("docs/raft-group.md", "docker build").splitlines()[-1],
            typed("docs/security.md", "openssl rand -hex 32; cat shop.secret"),
            typed("docs/security.md", "head -n 1"),
        ):
            reader.run(f"umask 022\n{commands}")
            assert {file.stat().st_mode & 0o777 for file in tmp_path.glob("*.*")} == {0o600}, commands


def test_tests_of_the_example_pass(reader: Reader) -> None:
    reader.run(typed("docs/raft-group.md", "pytest test_app.py"))


def test_service_runs_on_a_laptop(reader: Reader) -> None:
    needs("curl")
    replica = reader.start("exec env " + typed("docs/raft-group.md", "TENURE_SINGLE") + " --bind 127.0.0.1:7102")
    wait_for_more(replica, "consumed a batch")
    commands = typed("docs/raft-group.md", "curl -X POST").replace("8000", "7102").replace("curl", "curl --retry 9")
    eventually(lambda: "consumer" in reader.run(commands), 60, "the election is listed")
    eventually(lambda: "shipped order 17" in replica.printed(), 60, "the order is shipped")
    stop(replica)
    assert replica.printed().count("migrated to version 1") == 1


def test_replicas_survive_a_migration_a_new_secret_and_a_lost_majority(reader: Reader) -> None:
    needs("openssl")
    addresses = [f"127.0.0.1:{port}" for port in reader.ports[:4]]
    http = reader.ports[4:]
    before = datetime.now(timezone.utc).isoformat()

    def inside(number: int, commands: str) -> str:
        listed = ",".join(addresses[: max(3, number + 1)])
        return (
            f"export TENURE_LISTEN={addresses[number]} TENURE_DISCOVER={listed} TENURE_DATA_DIR=data-{number} "
            f"TENURE_SECRET_FILE=shop.secret TENURE_DRAIN_TIMEOUT=60 SHOP_PASSWORD=password-of-test BEFORE={before}\n"
            + commands.replace("kubectl exec statefulset/shop -- ", "")
        )

    def start(number: int) -> Terminal:
        return reader.start(inside(number, f"exec gunicorn --bind 127.0.0.1:{http[number]}"))

    create_secret = typed("docs/raft-group.md", "docker build").splitlines()[-1]
    old = reader.run(create_secret + "\ncat shop.secret").strip()
    replicas = [start(0)]
    eventually(lambda: probe(http[0], "/healthz") == 200, 60, "a replica without a group is alive")
    assert probe(http[0], "/readyz") == 503
    replicas += [start(1), start(2)]
    eventually(lambda: all(probe(port, "/readyz") == 200 for port in http[:3]), 120, "all replicas are ready")
    check = inside(0, typed("docs/raft-group.md", "tenure health"))
    eventually(lambda: reader.start(check).process.wait(120) == 0, 120, "the group is healthy")

    reader.run(typed("docs/security.md", "openssl rand -hex 32; cat shop.secret"))
    reader.save("app.py", APP + EXAMPLES["release"])
    replicas.append(start(3))
    eventually(lambda: probe(http[3], "/readyz") == 200, 120, "the next release is ready")
    # The probe reaches only one of the two workers, and the other may still be waiting for the migration.
    has_started = re.compile(r"\[(\d+)\] INFO leader\.(?:standby|elected)")
    eventually(lambda: len(set(has_started.findall(replicas[3].printed()))) == 2, 120, "both workers have started")
    with tenure.connect(addresses[0], secret=old, timeout=30) as client:
        stop(replicas[1])
        stay = set(addresses) - {addresses[1]}
        eventually(lambda: {each.node_id for each in client.members.list() if each.voter} == stay, 60, "the vote moves")
        logs = "".join(replica.printed() for replica in replicas)
        assert re.findall(r"migrated to version (\d)", logs) == ["1", "2"]

        replicas[0].end(signal.SIGKILL)
        replicas[2].end(signal.SIGKILL)
    new = reader.run(typed("docs/security.md", "head -n 1") + "\ncat shop.secret").strip()
    assert old not in new
    with tenure.connect(addresses[3], secret=new, timeout=30, wait=False) as client:
        eventually(lambda: not client.ready(), 60, "the survivor has no quorum")
    assert probe(http[3], "/readyz") == probe(http[3], "/healthz") == 200
    reader.run(inside(3, typed("docs/runbook/no-quorum.md", "shop -- tenure recover") + " --longest-lease 10"))
    reader.run(inside(3, typed("docs/runbook/no-quorum.md", "shop -- tenure incident")))
    wait_for_more(replicas[3], "consumed a batch")
    wait_for_more(replicas[3], "refreshed the prices")
