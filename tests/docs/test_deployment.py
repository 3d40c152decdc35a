"""Tests the files in ``deploy/``, and the commands in docs/deployment.md and docs/once.md."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import urllib.error
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tenure.cli.group.node import read_config
from tenure.cli.main import actions_of, make_parser
from tests.cli.support_cli import environ, start, tenure
from tests.cluster.support_metrics import fetch
from tests.docs.markdown import at_ports, typed
from tests.docs.support_terminals import Reader, needs, ports_of
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports
from tests.support.project_files import ROOT, files, read

UNITS = files("deploy", suffixes=(".service",))
MANIFESTS = files("deploy/kubernetes", suffixes=(".yaml",))
PROGRAM = "/opt/tenure/bin/tenure"


def documents(name: str) -> list[dict[str, Any]]:
    return list(pytest.importorskip("yaml").safe_load_all(read(name)))


def stateful_set() -> dict[str, Any]:
    (found,) = (each for name in MANIFESTS for each in documents(name) if each["kind"] == "StatefulSet")
    return found


def variables(lines: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in lines.splitlines() if line and not line.startswith("#"))


def commands_of_units() -> Iterator[tuple[str, list[str], dict[str, str]]]:
    """Yield the file name, arguments and environment of each systemd unit."""
    for name in UNITS:
        text = read(name)
        (line,) = re.findall(rf"^ExecStart={PROGRAM} (.*)$", text, re.MULTILINE)
        environ = variables("\n".join(re.findall(r"^Environment=(.*)$", text, re.MULTILINE)))
        for path in re.findall(r"^EnvironmentFile=/etc/tenure/(.*)$", text, re.MULTILINE):
            environ |= variables(read(f"deploy/systemd/{path}"))
        yield name, shlex.split(line), environ


def commands_of_compose() -> Iterator[tuple[str, list[str], dict[str, str]]]:
    (file,) = documents("deploy/compose.yaml")
    for name, service in file["services"].items():
        yield name, service["command"], service["environment"]


def accept(where: str, words: list[str], environ: dict[str, str], secrets: Path) -> None:
    """Check that the CLI parses a command line, using ``secrets`` in place of the secret files in /etc/tenure."""
    (action,) = actions_of(words[0]).values()
    parser = make_parser(words[0], action, where)
    here = {key: re.sub(r"^/etc/tenure/\w+\.secrets$", str(secrets), value) for key, value in environ.items()}
    args = parser.finish(parser.parse_args(words[1 : words.index("--") if "--" in words else None]), here)
    if words[0] == "node":
        config = read_config(args)
        assert str(config.advertise) in config.peers, where
        assert bool(args.secret_file) != config.insecure, where


@pytest.fixture
def secrets(tmp_path: Path) -> Path:
    path = tmp_path / "node.secrets"
    path.write_text("a secret of enough bytes")
    return path


@pytest.mark.quick
def test_systemd_unit_commands_parse(secrets: Path) -> None:
    found = list(commands_of_units())
    assert {words[0] for _, words, _ in found} == {"node", "lock"}
    for command in found:
        accept(*command, secrets)


@pytest.mark.quick
def test_compose_commands_parse(secrets: Path) -> None:
    found = list(commands_of_compose())
    assert [words[0] for _, words, _ in found] == ["node", "node", "node", "status"]
    for command in found:
        accept(*command, secrets)


@pytest.mark.quick
def test_containerfile_copies_existing_files() -> None:
    copied = re.findall(r"^COPY (.+) \S+$", read("deploy/Containerfile"), re.MULTILINE)
    assert copied
    assert not [name for line in copied for name in line.split() if not (ROOT / name).exists()]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="there is no systemd")
@pytest.mark.parametrize("name", UNITS)
def test_systemd_accepts_the_unit(name: str, tmp_path: Path) -> None:
    unit = tmp_path / Path(name).name
    unit.write_text(read(name).replace(PROGRAM, "/bin/true"))
    result = subprocess.run(
        ["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=60, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.quick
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


KUBECTL = """#!{python}
import os, re, sys
words = [word for word in sys.argv[1:] if word != "-i"]
if words[0] == "exec":
    pod, _, *command = words[1:]
    os.chdir(os.path.join({directory!r}, pod))
    addresses = {addresses!r}
    command = [re.sub(r"(tenure-\\d)\\.tenure:7101", lambda found: addresses[found[1]], word) for word in command]
    os.execvp(command[0], command)
"""


def repairs(directory: Path, addresses: dict[str, str]) -> Iterator[Callable[[], None]]:
    """Yield functions that run the documented restore and recovery commands, with directories in place of pods."""
    (directory / "kubectl").write_text(
        KUBECTL.format(python=sys.executable, directory=str(directory), addresses=addresses)
    )
    (directory / "tenure").write_text(f'#!/bin/sh\nexec {sys.executable} -m tenure "$@"\n')
    for name in ("kubectl", "tenure"):
        (directory / name).chmod(0o755)
    peers = typed("docs/deployment.md", "peers=") + "\n"
    restore = typed("docs/deployment.md", "snapshot restore")
    recover = typed("docs/deployment.md", "tenure recover") + "\n"
    environment = {**environ(), "PATH": f"{directory}:{os.environ['PATH']}"}
    for script in (restore, recover + restore.replace("for n in 0 1 2", "for n in 1 2")):

        def run(script: str = script) -> None:
            command = ["sh", "-ec", peers + script]
            done = subprocess.run(
                command, cwd=directory, env=environment, capture_output=True, text=True, timeout=120, check=False
            )
            assert done.returncode == 0, done.stdout + done.stderr

        yield run


def test_stateful_set_nodes_survive_update_restore_and_recovery(secrets: Path, tmp_path: Path) -> None:
    found = stateful_set()
    (container,) = found["spec"]["template"]["spec"]["containers"]
    names = [f"{found['metadata']['name']}-{number}" for number in range(found["spec"]["replicas"])]
    ports = free_ports(2 * len(names))
    addresses = {name: f"127.0.0.1:{port}" for name, port in zip(names, ports, strict=False)}
    probed = {name: f"127.0.0.1:{port}" for name, port in zip(names, ports[len(names) :], strict=True)}
    probe = container["readinessProbe"]["httpGet"]

    def command(name: str) -> list[str]:
        text = "\n".join(container["args"]).replace("$(POD_NAME)", name).replace("0.0.0.0:7101", addresses[name])
        (port,) = (each["containerPort"] for each in container["ports"] if each["name"] == probe["port"])
        text = text.replace(f"0.0.0.0:{port}", probed[name])
        for other, address in addresses.items():
            text = text.replace(f"{other}.{found['spec']['serviceName']}:7101", address)
        return (
            text.replace("/var/lib/tenure", str(tmp_path / name))
            .replace("/etc/tenure", str(secrets.parent))
            .splitlines()
        )

    def run(name: str) -> None:
        running[name] = start(command(name), tmp_path, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def ready(name: str) -> bool | None:
        """Return the result of the readiness probe, or None if the port is not open yet."""
        try:
            return fetch(f"http://{probed[name]}{probe['path']}") == "ready\n"
        except urllib.error.HTTPError:
            return False
        except urllib.error.URLError:
            return None

    client = ["--connect", ",".join(addresses.values()), "--secret-file", str(secrets), "--timeout", "30"]
    running: dict[str, subprocess.Popen[str]] = {}
    try:
        run(names[0])
        eventually(lambda: ready(names[0]) is False, 60, "the first node waits for the others")
        for name in names[1:]:
            run(name)
        eventually(lambda: all(map(ready, names)), 60, "the group forms")
        for name in reversed(names):
            running[name].send_signal(signal.SIGTERM)
            assert running[name].wait(found["spec"]["template"]["spec"]["terminationGracePeriodSeconds"]) == 0
            result = tenure(["lock", "job", *client, "--", "true"], tmp_path, timeout_s=60)
            assert result.returncode == 0, result.stderr
            # A node that lost its volume votes again once it is ready, so it is then safe to stop the next one.
            shutil.rmtree(tmp_path / name)
            run(name)
            eventually(partial(ready, name), 60, f"{name} has caught up")
        saved = tenure(["snapshot", "save", "tenure.backup", *client], tmp_path)
        assert saved.returncode == 0, saved.stderr
        for repair in repairs(tmp_path, addresses):
            for process in running.values():
                process.kill()
                process.wait()
            repair()
            for name in names:
                run(name)
            eventually(lambda: all(map(ready, names)), 60, "the repaired group forms")
    finally:
        for process in running.values():
            process.kill()
            process.wait()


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
    for old, new in here.items():
        assert old in page
        page = page.replace(old, str(new))
    before, crontab, history = page.split("\n\n")
    lines = re.findall(r"^30 \S+ \* \* \* (.*)$", crontab, re.MULTILINE)
    assert len(lines) == 2
    group = NodeGroup(tmp_path, options=["--secret-file", str(secrets)], secret=secrets.read_text())
    with group, Reader(tmp_path, ports_of(group), PATH="/usr/bin:/bin") as reader:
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
