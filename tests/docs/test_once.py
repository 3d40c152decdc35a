"""Runs the crontab lines of docs/once.md in Debian's cron, on three machines whose clocks are nearly at 4:30."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.support_cli import environ
from tests.docs.markdown import typed
from tests.docs.support_terminals import Reader, Terminal
from tests.support import eventually
from tests.support.required import lacks, program

pytestmark = pytest.mark.campaign

# In its own mount namespace, cron sees only our crontab and our sendmail. Its jobs do not inherit the false clock.
MACHINE = """#!/bin/sh -e
for directory in /run /var/spool /usr/sbin; do mount -t tmpfs none $directory; done
if [ -d /etc/cron.d ]; then mount -t tmpfs none /etc/cron.d; fi
if [ -f /etc/crontab ]; then mount --bind /dev/null /etc/crontab; fi
install -D -m 600 crontab /var/spool/cron/crontabs/root
install sendmail /usr/sbin
LD_PRELOAD=$1 FAKETIME="@2030-01-01 04:29:$2" exec ./cron -f
"""


def is_idle(machine: Terminal) -> bool:
    return (
        subprocess.run(["pgrep", "--parent", str(machine.process.pid)], capture_output=True, check=False).returncode
        == 1
    )


@pytest.mark.parametrize(
    ("line", "status", "runs"),
    [
        pytest.param(typed("docs/once.md", "30 4 *"), 0, 1, id="lock"),
        pytest.param(typed("docs/once.md", "30 4 *"), 3, 1, id="lock-fails"),
        pytest.param(typed("docs/once.md", "30 4,5 *"), 0, 1, id="once"),
        pytest.param(typed("docs/once.md", "30 4,5 *"), 3, 3, id="once-fails"),
    ],
)
def test_cron_runs_the_job_and_mails_only_its_failures(tmp_path: Path, line: str, status: int, runs: int) -> None:
    faketime = next(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"), None)
    if os.getuid() or faketime is None:
        lacks("cron", "needs root and libfaketime")
    shutil.copy(program("cron", "cron"), tmp_path)
    ran, ended, mails = records = [tmp_path / name for name in ("ran", "ended", "mails")]
    for record in records:
        record.touch()
    for directory in ("/etc/tenure", "/opt/tenure/bin", "/usr/local/bin"):
        line = line.replace(directory, str(tmp_path))
    with Reader(tmp_path) as reader:
        reader.save("machine", MACHINE)
        reader.save("crontab", f"{line}\n")
        reader.save("client.env", f"TENURE_CONNECT=sqlite:///{tmp_path}/tenure.db")
        reader.save("sendmail", f"#!/bin/sh\ncat >> {mails}")
        reader.save("nightly-report", f"#!/bin/sh\necho the output; echo $TENURE_NAME >> {ran}; exit {status}")
        command = f'PYTHONPATH={environ()["PYTHONPATH"]} {sys.executable} -m tenure "$@"'
        reader.save("tenure", f"#!/bin/sh\n{command}\nstatus=$?; echo $status >> {ended}; exit $status")
        machines = [reader.start(f"exec unshare --mount ./machine {faketime} {second}") for second in (50, 50, 45)]
        eventually(lambda: len(ended.read_text().split()) == 3, 120.0, "each machine has run its line")
        eventually(lambda: all(map(is_idle, machines)), 60.0, "cron has sent its mail")
    names = ran.read_text().split()
    assert len(names) == runs
    # An unescaped percent sign would cut the line short.
    assert all(re.fullmatch(r"nightly-report(-\d{4}-\d\d-\d\d)?", name) for name in names)
    assert mails.read_text().count("the output") == (runs if status else 0)
