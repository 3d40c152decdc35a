"""How a file is synced on macOS. The C function is compiled with fake system calls, so this runs on any system."""

from __future__ import annotations

import errno
import os
import shlex
import subprocess
import sysconfig
import textwrap
from pathlib import Path

import pytest

from tests.support.project_files import read

FAKES = """
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static int full_sync_error, fsync_error;
static int fake(const char *name, int error) { printf("%s ", name); errno = error; return error ? -1 : 0; }

#undef F_FULLFSYNC
#define F_FULLFSYNC 51
#define fcntl(fd, command) fake("full", full_sync_error)
#define fsync(fd) fake("fsync", fsync_error)
"""
MAIN = """
int main(int count, char **arguments) {
    full_sync_error = atoi(arguments[1]);
    fsync_error = atoi(arguments[2]);
    return flush_to_disk(0) < 0 ? errno : 0;
}
"""


@pytest.mark.shows("U20")
def test_fsync_is_used_only_where_a_full_sync_is_unsupported(tmp_path: Path) -> None:
    function = read("ext/cluster/_file.pyx").partition("cdef extern from *:")[2].split('"""')[1]
    (tmp_path / "sync.c").write_text(FAKES + textwrap.dedent(function) + MAIN)
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
    subprocess.run([*compiler, "sync.c", "-o", "sync"], cwd=tmp_path, check=True)

    def sync(full_sync_error: int, fsync_error: int = 0) -> tuple[list[str], int]:
        command = [str(tmp_path / "sync"), str(full_sync_error), str(fsync_error)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.stdout.split(), done.returncode

    assert sync(0) == (["full"], 0)
    for unsupported in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL):
        assert sync(unsupported) == (["full", "fsync"], 0)
        assert sync(unsupported, errno.EIO) == (["full", "fsync"], errno.EIO)
    for failure in (errno.EIO, errno.ENOSPC, errno.EINTR):
        assert sync(failure) == (["full"], failure)
