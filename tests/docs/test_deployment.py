"""Tests the files in ``deploy/``, and the commands in docs/commands.md."""

from __future__ import annotations

import re
import shlex
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tenure.cli.group.node import read_config
from tenure.cli.main import actions_of, make_parser
from tenure.cluster.protocol.limits import DESCRIPTORS_WANTED
from tests.docs.markdown import typed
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


def test_crontab_variables_reach_the_raft_nodes(secrets: Path, tmp_path: Path) -> None:
    """Run the commands of docs/commands.md with the crontab's variables. test_once.py runs the entries in cron."""
    settings = typed("docs/commands.md", "client.secrets")
    assert variables(settings) == variables(read("deploy/systemd/client.env"))
    settings = settings.replace("/etc/tenure/client.secrets", str(secrets))
    settings = re.sub(r"tenure-(\d):7101", r"127.0.0.1:710\1", settings)
    entry = typed("docs/commands.md", "30 4 *").splitlines()[-1].removeprefix("30 4 * * * ")

    def run(command: str) -> str:
        return reader.run(f"set -a\n{settings}\n" + command.replace(PROGRAM, "python -m tenure"))

    group = NodeGroup(tmp_path, options=["--secret-file", str(secrets)], secret=secrets.read_text())
    with group, Reader(tmp_path, ports_of(group)) as reader:
        reader.save("dump", "#!/bin/sh\necho rows")
        reader.save("upload", "#!/bin/sh\ngunzip")
        assert run(typed("docs/commands.md", "it works")) == "it works\n"
        assert run(entry) == "rows\n"
        assert run(typed("docs/commands.md", "--history")).count("completed") == 1


@pytest.mark.shows("V18")
def test_shell_reads_settings_with_comments_and_quotes(tmp_path: Path) -> None:
    in_guide = typed("docs/raft-group.md", "set -a; . /etc/shop/shop.env").splitlines()[0]
    assert f"`{in_guide}`" in read("docs/runbook.md")
    commands = [f"{in_guide}; {PROGRAM}", typed("docs/commands.md", "/opt/tenure/bin/tenure health")]
    with Reader(tmp_path) as reader:
        reader.save("settings", "# The group's address\nTENURE_CONNECT='url?a=1&b=$2'\n\nTENURE_NODE_ID=\"a b\"\n")
        reader.save("show", "#!/bin/sh\nprintenv TENURE_CONNECT TENURE_NODE_ID")
        for command in commands:
            here = re.sub(r"/etc/\S+[.]env", "./settings", command).replace(PROGRAM, "show")
            assert reader.run(here) == "url?a=1&b=$2\na b\n"


def test_failed_healthcheck_ping_does_not_fail_job(tmp_path: Path) -> None:
    needs("curl")
    with socket.create_server(("127.0.0.1", 0)) as service, Reader(tmp_path, no_proxy="*") as reader:
        service.settimeout(30)
        job = reader.start(
            typed("docs/commands.md", "hc-ping").replace(
                "https://hc-ping.com", f"http://127.0.0.1:{service.getsockname()[1]}"
            )
        )
        with service.accept()[0] as call:
            assert call.recv(1000).startswith(b"GET /YOUR-ID ")
        assert job.process.wait(30) == 0
