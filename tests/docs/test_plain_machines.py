"""Follows "Three plain machines" in docs/guide.md, with a directory for each machine.

The replicas are real processes, which the test starts from the installed unit in place of systemd.
"""

from __future__ import annotations

import os
import re
import runpy
import sys
from pathlib import Path

import pytest

from tests.cluster.support_metrics import probe
from tests.docs.markdown import blocks, typed
from tests.docs.support_deployment import variables
from tests.docs.support_terminals import Reader, Terminal, needs
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.project_files import ROOT, files, read

UNIT = read("deploy/embedded/shop.service")
SETTINGS = read("deploy/embedded/shop.env")
PRINTED = [block.text for block in blocks("docs/guide.md") if block.language == "text"]
SHELL, STATUS = typed("docs/guide.md", "export $(cat /etc/shop/shop.env)").splitlines()


def option(unit: str, name: str) -> list[str]:
    return re.findall(rf"^{name}=(.*)$", unit, re.MULTILINE)


class Machine:
    """A directory that stands for a machine's file system. The machines differ by port instead of by address."""

    def __init__(self, reader: Reader, number: int) -> None:
        self._reader, self._number = reader, number
        self._root = reader.directory / f"machine-{number}"
        self.http_port = reader.ports[2 + number]
        for directory in ("opt/shop/venv", "etc/systemd/system", f"var/lib/{option(UNIT, 'StateDirectory')[0]}"):
            (self._root / directory).mkdir(parents=True)
        (self._root / "opt/shop/venv/bin").symlink_to(Path(sys.executable).parent)

    def _localized(self, text: str) -> str:
        text = re.sub(r"(?<=[ =\"])/(opt|etc|var)/", rf"{self._root}/\1/", text)
        text = re.sub(r"10\.0\.0\.(\d):7101", r"127.0.0.1:710\1", text)
        text = text.replace("0.0.0.0:7101", f"127.0.0.1:710{self._number}")
        return text.replace("-g shop", f"-g {os.getgid()}").replace(":8000", f":{self.http_port}")

    def run(self, commands: str) -> str:
        return self._reader.run(self._localized(commands))

    def install(self) -> None:
        self._reader.save("shop.env", self._localized(SETTINGS))
        self._reader.save("shop.service", self._localized(UNIT))
        self.run(typed("docs/guide.md", "systemctl enable --now shop"))

    def start(self) -> Terminal:
        unit = (self._root / "etc/systemd/system/shop.service").read_text()
        (directory,), (command,) = option(unit, "WorkingDirectory"), option(unit, "ExecStart")
        settings = " ".join(option(unit, "EnvironmentFile"))
        return self._reader.start(
            f"cd {directory}\nexec env $(cat {settings}) {command} --bind 127.0.0.1:{self.http_port}"
        )


def test_page_prints_the_settings_of_the_example() -> None:
    assert SETTINGS in PRINTED


def test_unit_leaves_time_for_the_handover() -> None:
    graceful_s = runpy.run_path(str(ROOT / "deploy/embedded/gunicorn.conf.py"))["graceful_timeout"]
    assert int(option(UNIT, "TimeoutStopSec")[0]) > graceful_s > int(variables(SETTINGS)["TENURE_DRAIN_TIMEOUT"])
    assert option(UNIT, "KillMode") == ["mixed"]


@pytest.mark.campaign
def test_machines_form_a_group_that_a_restarted_one_rejoins(tmp_path: Path) -> None:
    needs("openssl", "curl")
    with Reader(tmp_path, free_ports(6), SHOP_PAUSE="0.2", TENURE_TIMEOUT="30", no_proxy="*") as reader:
        for name in files("deploy/embedded"):
            reader.save(Path(name).name, read(name))
        for program in ("useradd", "systemctl"):
            reader.save(program, "#!/bin/sh\n")
        reader.run(typed("docs/guide.md", "> password.env"))
        machines = [Machine(reader, number) for number in (1, 2, 3)]
        for machine in machines:
            machine.install()
        replicas = [machine.start() for machine in machines]
        eventually(lambda: all(probe(each.http_port, "/readyz") == 200 for each in machines), 120, "all are ready")

        def summary(status: str) -> list[str]:
            return re.findall(r"^(?:kind|quorum|tolerates) .*", status, re.MULTILINE)

        def wait_for_the_printed_status() -> None:
            (expected,) = filter(None, map(summary, PRINTED))
            eventually(lambda: summary(machines[0].run(f"{SHELL}\n{STATUS}")) == expected, 120, str(expected))

        wait_for_the_printed_status()
        first = machines[0]
        first.run(f"{SHELL}\n" + typed("docs/guide.md", ">> /etc/shop/shop.env"))
        assert variables(first.run("cat /etc/shop/shop.env"))["TENURE_CLUSTER_ID"]
        replicas[0].process.terminate()
        assert replicas[0].process.wait(int(option(UNIT, "TimeoutStopSec")[0])) == 0
        replicas[0] = first.start()
        first.run(typed("docs/guide.md", "systemctl restart shop"))
        assert probe(first.http_port, "/readyz") == 200
        wait_for_the_printed_status()

        def batches() -> int:
            return sum(each.printed().count("consumed a batch") for each in replicas)

        before = batches()
        eventually(lambda: batches() > before, 60, "the work goes on")
