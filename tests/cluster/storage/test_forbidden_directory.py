"""An inaccessible data directory raises a usage error, and is not mistaken for an empty directory or a disk failure."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest

from tests.support.unprivileged import run_unprivileged

CLOSED = """
import asyncio, os, sys

from tenure.cluster.platform.env import RealEnv
from tenure.runtime.errors import UsageError
from tenure.cluster.storage import open_storage
from tests.support.unprivileged import CANNOT, NOBODY, drop_privileges

path, mode = sys.argv[1], int(sys.argv[2])
env = RealEnv(asyncio.new_event_loop())
open_storage(env, path, "fsync").close()
if os.geteuid() == 0:
    for name in (path, *(os.path.join(path, each) for each in os.listdir(path))):
        os.chown(name, NOBODY, NOBODY)
drop_privileges()
if not os.access(path, os.W_OK):
    sys.exit(CANNOT)
open_storage(env, path, "fsync").close()
closed = os.path.join(path, "closed")
os.mkdir(closed, mode)
try:
    open_storage(env, closed, "fsync")
except UsageError as error:
    print(error)
os.chmod(closed, 0o700)
open_storage(env, closed, "fsync").close()
# Running the node once as root leaves behind a file that this user cannot read.
os.chmod(os.path.join(closed, "meta"), 0)
try:
    open_storage(env, closed, "fsync")
except UsageError as error:
    print(error)
"""


@pytest.mark.parametrize("mode", [0o000, 0o500])
def test_inaccessible_directory_raises_usage_error(mode: int) -> None:
    # tmp_path is not used, because the unprivileged user could not enter it.
    with tempfile.TemporaryDirectory() as above:
        Path(above).chmod(0o755)
        path = f"{above}/n1"
        output = run_unprivileged(CLOSED, path, str(mode))
        assert f"data directory '{path}/closed' cannot be used: Permission denied" in output
        assert f"data directory '{path}/closed' cannot be used: meta: Permission denied" in output, (
            "the error must name the file when the directory itself is accessible"
        )
