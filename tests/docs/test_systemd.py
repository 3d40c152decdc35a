"""Runs the systemd installation commands from docs/deployment.md in a private mount namespace."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

import pytest

from tests.cluster.faults.support_machine import small_disk
from tests.docs.markdown import typed
from tests.docs.support_terminals import Reader, needs
from tests.support.project_files import ROOT

# With an empty /run, systemctl cannot reach the machine's systemd.
PRIVATE = """
mkdir disk/changes disk/scratch
mount -n -t tmpfs none /run
mount -n -t tmpfs none /var/log
mount -n -t overlay -o lowerdir=/etc,upperdir=disk/changes,workdir=disk/scratch none /etc
"""
# Read the secret file as the unit's user, as the node would.
READ_SECRETS = """
eval "$(grep -E '^(User|EnvironmentFile)=' /etc/systemd/system/multi-user.target.wants/tenure.service)"
. "$EnvironmentFile"
setpriv --reuid "$User" --regid "$User" --init-groups cat "$TENURE_SECRET_FILE" "$TENURE_TLS_KEY"
"""


@pytest.mark.skipif(
    os.geteuid() != 0 or os.path.exists("/etc/tenure"), reason="the lines are for root, on a machine without tenure"
)
def test_unit_is_enabled_and_secrets_are_private(tmp_path: Path) -> None:
    needs("systemctl", "useradd", "setpriv")
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    with small_disk(tmp_path / "disk", 8 << 20) as disk, Reader(tmp_path) as reader:

        def inside(lines: str) -> str:
            return shlex.join([*disk.prefix, "sh", "-ec", f'cd "$0"\n{lines}', str(tmp_path)])

        mounts = reader.start(inside(PRIVATE))
        if mounts.process.wait(60) != 0:
            pytest.skip(f"/etc cannot get an overlay here: {mounts.printed()}")
        reader.save("node.secrets", "a secret of enough bytes")
        reader.save("node.pem", ", and a key")
        # Omit --now, because systemd is not running in the namespace.
        reader.run(inside(typed("docs/deployment.md", "systemctl enable --now").replace(" --now", "")))
        assert reader.run(inside(READ_SECRETS)) == "a secret of enough bytes, and a key"
        for name in ("node.secrets", "node.pem"):
            reader.run(inside(f"setpriv --reuid 65534 --regid 65534 --clear-groups test ! -r /etc/tenure/{name}"))
    assert not os.path.exists("/etc/tenure")
