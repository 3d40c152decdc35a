"""Tests the files in ``deploy/``, and the commands in docs/once.md."""

from __future__ import annotations

import re
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tenure.cli.group.node import read_config
from tenure.cli.main import actions_of, make_parser
from tenure.cluster.protocol.limits import DESCRIPTORS_WANTED
from tests.cli.support_cli import environ
from tests.docs.markdown import at_ports, typed
from tests.docs.support_deployment import documents, variables
from tests.docs.support_terminals import Reader, needs, ports_of
from tests.support.nodes import NodeGroup
from tests.support.project_files import ROOT, files, read

# test_plain_machines.py checks the unit of the example service, which starts gunicorn.
UNITS = [name for name in files("deploy", suffixes=(".service",)) if not name.startswith("deploy/embedded/")]
MANIFESTS = files("deploy/kubernetes", suffixes=(".yaml",))
PROGRAM = "/opt/tenure/bin/tenure"


def stateful_set() -> dict[str, Any]:
    (found,) = (each for name in MANIFESTS for each in documents(name) if each["kind"] == "StatefulSet")
    return found


def commands_of_units() -> Iterator[tuple[str, list[str], dict[str, str]]]:
    """Yield the file name, arguments and environment of each systemd unit."""
    for name in UNITS:
        text = read(name)
        (line,) = re.findall(rf"^ExecStart={PROGRAM} (.*)$", text, re.MULTILINE)
        environ = variables("\n".join(re.findall(r"^Environment=(.*)$", text, re.MULTILINE)))
        for path in re.findall(r"^EnvironmentFile=/etc/\w+/(.*)$", text, re.MULTILINE):
            environ |= variables(read(str(Path(name).with_name(path))))
        yield name, shlex.split(line), environ


def commands_of_compose() -> Iterator[tuple[str, list[str], dict[str, str]]]:
    (file,) = documents("deploy/compose.yaml")
    for name, service in file["services"].items():
        yield name, service["command"], service["environment"]


def accept(where: str, words: list[str], environ: dict[str, str], secrets: Path) -> None:
    """Check that the CLI parses a command line, using ``secrets`` in place of the secret file that it must have."""
    (action,) = actions_of(words[0]).values()
    parser = make_parser(words[0], action, where)
    here = {key: re.sub(r"^/.+\.secrets?$", str(secrets), value) for key, value in environ.items()}
    args = parser.finish(parser.parse_args(words[1 : words.index("--") if "--" in words else None]), here)
    if words[0] == "node":
        config = read_config(args)
        assert str(config.advertise) in config.peers, where
    assert args.secret_file, where


@pytest.fixture
def secrets(tmp_path: Path) -> Path:
    path = tmp_path / "node.secrets"
    path.write_text("a secret of enough bytes")
    return path


def test_systemd_unit_commands_parse(secrets: Path) -> None:
    found = list(commands_of_units())
    assert {words[0] for _, words, _ in found} == {"node", "run"}
    for command in found:
        accept(*command, secrets)


def test_compose_commands_parse(secrets: Path) -> None:
    found = list(commands_of_compose())
    assert [words[0] for _, words, _ in found] == ["node", "node", "node", "status"]
    for command in found:
        accept(*command, secrets)


def test_kubernetes_command_parses(secrets: Path) -> None:
    (container,) = stateful_set()["spec"]["template"]["spec"]["containers"]
    words = [word.replace("$(POD_NAME)", "tenure-0") for word in container["args"]]
    accept("tenure.yaml", words, {each["name"]: each.get("value", "") for each in container["env"]}, secrets)


def test_containerfile_copies_existing_files() -> None:
    copied = re.findall(r"^COPY (.+) \S+$", read("deploy/Containerfile"), re.MULTILINE)
    assert copied
    assert not [name for line in copied for name in line.split() if not (ROOT / name).exists()]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="there is no systemd")
@pytest.mark.parametrize("name", files("deploy", suffixes=(".service",)))
def test_systemd_accepts_the_unit(name: str, tmp_path: Path) -> None:
    unit = tmp_path / Path(name).name
    unit.write_text(re.sub(r"(?m)^ExecStart=\S+", "ExecStart=/bin/true", read(name)))
    result = subprocess.run(
        ["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=60, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize("name", ["embedded/shop", "daemon/consumer", "systemd/tenure"])
def test_unit_of_a_node_allows_the_open_files_that_doctor_asks_for(name: str) -> None:
    (soft,) = re.findall(r"(?m)^LimitNOFILE=(\d+)", read(f"deploy/{name}.service"))
    assert int(soft) >= DESCRIPTORS_WANTED


def test_kubernetes_manifests_are_consistent() -> None:
    kinds = {each["kind"]: each for name in MANIFESTS for each in documents(name)}
    nodes, service, budget = stateful_set()["spec"], kinds["Service"], kinds["PodDisruptionBudget"]["spec"]
    labels = nodes["template"]["metadata"]["labels"]
    assert (
        labels == nodes["selector"]["matchLabels"] == service["spec"]["selector"] == budget["selector"]["matchLabels"]
    )
    assert nodes["serviceName"] == service["metadata"]["name"]
    assert nodes["replicas"] // 2 >= budget["maxUnavailable"]
    # Without these settings, the first pod would never become ready and the others would never start.
    assert service["spec"]["publishNotReadyAddresses"]
    assert nodes["podManagementPolicy"] == "Parallel"


def test_crontab_line_runs_job_once_without_mail(secrets: Path, tmp_path: Path) -> None:
    """Run the crontab lines from docs/once.md in cron's minimal environment."""
    program, job = tmp_path / "program", tmp_path / "job"
    program.write_text(f'#!/bin/sh\nPYTHONPATH={environ()["PYTHONPATH"]} exec {sys.executable} -m cluster "$@"\n')
    job.write_text(f"#!/bin/sh\necho done; echo $TENURE_NAME >> {tmp_path}/ran\n")
    for path in (program, job):
        path.chmod(0o755)
    (tmp_path / "etc").mkdir()
    shutil.copy(secrets, tmp_path / "client.secrets")
    crontab = typed("docs/once.md", "30 4 *") + "\n" + typed("docs/once.md", "30 4,5 *")
    page = "\n\n".join([typed("docs/once.md", "install"), crontab, typed("docs/once.md", "--history")])
    here = {
        PROGRAM: program,
        "/etc/tenure": tmp_path / "etc",
        "/usr/local/bin/nightly-report": job,
        "tenure-1:": "127.0.0.1:",
        "tenure-2:7101": "127.0.0.1:7102",
        "tenure-3:7101": "127.0.0.1:7103",
        # Cron removes this backslash before it runs the command.
        r"\%": "%",
    }
    page += "\n\n" + read("deploy/systemd/client.env")
    for old, new in here.items():
        assert old in page
        page = page.replace(old, str(new))
    before, crontab, history, settings = page.split("\n\n")
    lines = re.findall(r"^30 \S+ \* \* \* (.*)$", crontab, re.MULTILINE)
    assert len(lines) == 2
    group = NodeGroup(tmp_path, options=["--secret-file", str(secrets)], secret=secrets.read_text())
    with group, Reader(tmp_path, ports_of(group), PATH="/usr/bin:/bin") as reader:
        reader.save("deploy/systemd/client.env", settings)
        assert reader.run(before) == "it works\n"
        assert (tmp_path / "etc/client.secrets").stat().st_mode & 0o777 == 0o600
        for number, line in enumerate(lines, 1):
            command = ["/bin/sh", "-c", at_ports(line, ports_of(group))]
            # Run the three machines in sequence, as if their clocks were skewed.
            for _ in range(3):
                result = subprocess.run(
                    command,
                    cwd="/",
                    env={"PATH": "/usr/bin:/bin"},
                    capture_output=True,
                    text=True,
                    timeout=60,
                    check=False,
                )
                assert (result.returncode, result.stdout, result.stderr) == (0, "", "")
            assert len((tmp_path / "ran").read_text().splitlines()) == number
        assert reader.run(history).count("completed") == 1


def test_failed_healthcheck_ping_does_not_fail_job(tmp_path: Path) -> None:
    needs("curl")
    with socket.create_server(("127.0.0.1", 0)) as service, Reader(tmp_path, no_proxy="*") as reader:
        service.settimeout(30)
        job = reader.start(
            typed("docs/once.md", "curl").replace("https://hc-ping.com", f"http://127.0.0.1:{service.getsockname()[1]}")
        )
        with service.accept()[0] as call:
            assert call.recv(1000).startswith(b"GET /YOUR-ID ")
        assert job.process.wait(30) == 0
