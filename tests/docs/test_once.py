"""Runs the crontab lines of docs/commands.md in Debian's cron, on three machines whose clocks are nearly at 4:30."""

from __future__ import annotations

import gzip
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path

import pytest

from tests.cli.support_cli import environ
from tests.docs.markdown import typed
from tests.docs.support_terminals import Reader, Terminal
from tests.support import eventually
from tests.support.nodes import NodeGroup
from tests.support.required import lacks, program

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(400)]

CONNECT, LOCK = typed("docs/commands.md", "30 4 *").splitlines()
ONCE = typed("docs/commands.md", "30 4,5 *")
# The line that commit 0c57ea33 printed, which is still in people's crontabs.
RELEASED = (
    "30 4 * * * out=$(env $(cat /etc/tenure/client.env) /opt/tenure/bin/tenure lock backup --min-lease-time 60 "
    '-- dump 2>&1) || [ $? = 75 ] || echo "$out"'
)
# The seconds that each machine's clock shows after 4:29 when the test begins.
CLOCKS = (50, 50, 38)

# In its own mount namespace, cron sees only our crontab and our sendmail.
MACHINE = """#!/bin/sh -e
for directory in /run /var/spool /usr/sbin; do mount -t tmpfs none $directory; done
if [ -d /etc/cron.d ]; then mount -t tmpfs none /etc/cron.d; fi
if [ -f /etc/crontab ]; then mount --bind /dev/null /etc/crontab; fi
mkdir -p /var/spool/cron/crontabs
(umask 077; echo "FAKETIME=$2" | cat - crontab > /var/spool/cron/crontabs/root)
install sendmail /usr/sbin
LD_PRELOAD=$1 FAKETIME=$2 exec ./cron -f
"""

Cron = Callable[[str, int, int], None]


def is_idle(machine: Terminal) -> bool:
    return (
        subprocess.run(["pgrep", "--parent", str(machine.process.pid)], capture_output=True, check=False).returncode
        == 1
    )


@pytest.fixture
def cron(tmp_path: Path) -> Iterator[Cron]:
    """Run a crontab entry for some minutes, with a ``dump`` that exits with the given status."""
    faketime = next(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"), None)
    if os.getuid() or faketime is None:
        lacks("cron", "needs root and libfaketime")
    shutil.copy(program("cron", "cron"), tmp_path)
    ran, ended, mails, uploads = records = [tmp_path / name for name in ("ran", "ended", "mails", "uploads")]
    for record in records:
        record.touch()

    def run(entry: str, minutes: int, status: int) -> None:
        for directory in ("/etc/tenure", "/opt/tenure/bin"):
            entry = entry.replace(directory, str(tmp_path))
        connect = f'{CONNECT.partition("=")[0]}="{group.endpoints}"'
        settings = "" if "client.env" in entry else f"# Where the backend is\n{connect}\n"
        reader.save("crontab", f"PATH={tmp_path}:/usr/bin:/bin\n{settings}{entry}\n")
        reader.save("client.env", f"TENURE_CONNECT={group.endpoints}")
        reader.save("machine", MACHINE)
        reader.save("sendmail", f"#!/bin/sh\ncat >> {mails}")
        complaint = "echo the error >&2" if status else ""
        reader.save("dump", f"#!/bin/sh\necho rows; echo $TENURE_NAME $(date +%R) >> {ran}\n{complaint}\nexit {status}")
        reader.save("upload", f"#!/bin/sh\ncat > {tmp_path}/backup.gz; echo uploaded >> {uploads}")
        # Like the machine's cron, tenure and the job see the false clock.
        variables = f"LD_PRELOAD={faketime} FAKETIME_DONT_FAKE_MONOTONIC=1 PYTHONPATH={environ()['PYTHONPATH']}"
        command = f'{variables} {sys.executable} -m tenure "$@"'
        reader.save("tenure", f"#!/bin/sh\n{command}\nstatus=$?; echo $status >> {ended}; exit $status")
        ahead = round(datetime(2030, 1, 1, 4, 29).astimezone().timestamp() - time.time())
        machines = [reader.start(f"exec unshare --mount ./machine {faketime} {ahead + each:+}") for each in CLOCKS]
        eventually(lambda: len(ended.read_text().split()) >= 3 * minutes, 60.0 * minutes + 60, "each line has run")
        eventually(lambda: all(map(is_idle, machines)), 60.0, "cron has sent its mail")

    with NodeGroup(tmp_path, 1) as group, Reader(tmp_path) as reader:
        yield run


@pytest.mark.shows("V18")
def test_pipeline_of_every_minute_runs_once_in_each(cron: Cron, tmp_path: Path) -> None:
    cron(LOCK.replace("30 4 ", "* * "), 3, 0)
    assert (tmp_path / "ran").read_text().splitlines() == ["backup 04:30", "backup 04:31", "backup 04:32"]
    assert (tmp_path / "uploads").read_text().split() == ["uploaded"] * 3
    assert gzip.decompress((tmp_path / "backup.gz").read_bytes()) == b"rows\n"
    assert (tmp_path / "mails").read_text() == ""


@pytest.mark.parametrize(
    ("entry", "status", "runs"),
    [
        pytest.param(LOCK, 3, 1, id="lock-fails"),
        pytest.param(ONCE, 0, 1, id="once"),
        pytest.param(ONCE, 3, 3, id="once-fails"),
        pytest.param(RELEASED, 0, 1, id="released"),
    ],
)
def test_cron_runs_the_job_and_mails_only_its_failures(
    cron: Cron, tmp_path: Path, entry: str, status: int, runs: int
) -> None:
    cron(entry, 1, status)
    ran = (tmp_path / "ran").read_text().splitlines()
    assert len(ran) == runs
    # An unescaped percent sign would cut the line short.
    assert all(re.fullmatch(r"backup(-\d{4}-\d\d-\d\d)? 04:30", line) for line in ran)
    failures = runs if status else 0
    mails = (tmp_path / "mails").read_text()
    assert (mails.count("Subject:"), mails.count("the error")) == (failures, failures)
    assert (tmp_path / "ended").read_text().split().count("3") == failures
