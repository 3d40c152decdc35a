"""Let a revision write its data sets."""

from __future__ import annotations

import glob
import os
import shutil
import subprocess
import sys
import tempfile
import time
import zipfile
from contextlib import ExitStack
from pathlib import Path
from typing import Final
from unittest import mock

from bench.report import ROOT, argument_parser, print_line
from tests.cluster.faults.support_machine import FAKETIME_LIBRARIES
from tests.formats.data_sets import servers
from tests.formats.data_sets.files import KINDS, URLS, WRITTEN, directory_of
from tests.support.released import has_revision
from tests.system.upgrade.releases import CannotInstall, Release, earlier_release

DESCRIPTION: Final = """\
Builds a revision, lets it run a small application on each kind of backend, and saves what it has stored in a new
directory of tests/formats/data_sets. Existing data sets are never replaced.

Takes about two minutes, on an idle machine. Requires git, a C compiler, PostgreSQL, Redis, libfaketime and the
dependency group "full".
"""
KEPT: Final = {
    "raft": ["raft/meta", "raft/journal-*", "raft/snapshot-*"],
    "backup": ["backup"],
    "sqlite": ["tenure.db"],
}


def write(release: Release, kind: str, scratch: Path, faketime: str) -> Path:
    """Return the ZIP file of one data set."""
    home = scratch / kind
    home.mkdir()
    # Tracebacks are stored, so they must not show where the checkout is.
    (home / "tests").symlink_to(ROOT / "tests")
    offset_s = f"{WRITTEN.timestamp() - time.time():+.0f}"
    clock = {"LD_PRELOAD": faketime, "FAKETIME": offset_s, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    with ExitStack() as stack:
        server = None
        if kind in servers.SERVERS:
            with mock.patch.dict(os.environ, clock):
                server = stack.enter_context(servers.SERVERS[kind]().running())
        url = servers.url_of(server) if server else URLS[kind]
        command = [sys.executable, "-m", "tests.formats.data_sets.fill", kind, url, offset_s]
        subprocess.run(command, cwd=home, env=release.environment, check=True)
        if server:
            (home / "dump").write_text(servers.dump(server), encoding="utf-8")
    packed = scratch / f"{kind}.zip"
    with zipfile.ZipFile(packed, "x", zipfile.ZIP_DEFLATED, compresslevel=9) as archive:
        for pattern in ["facts.json", *KEPT.get(kind, ["dump"])]:
            if not (paths := sorted(home.glob(pattern))):
                raise FileNotFoundError(f"the release has written no {pattern}")
            for path in paths:
                archive.write(path, path.relative_to(home))
    return packed


def main() -> None:
    parser = argument_parser("tests.formats.data_sets", DESCRIPTION)
    parser.add_argument("revision", help="a tag or a commit of this checkout")
    revision = parser.parse_args().revision
    target = directory_of(revision)
    if not target.exists():
        if not has_revision(revision):
            parser.error(f"this checkout has no revision {revision}")
        commit = subprocess.check_output(["git", "rev-parse", f"{revision}^{{commit}}"], cwd=ROOT, text=True)
        target = directory_of(commit)
    if target.exists():
        parser.error(f"{target} exists, and a data set is never replaced; fix the code that cannot read it")
    if not (libraries := glob.glob(FAKETIME_LIBRARIES)):
        parser.error("libfaketime is not installed (Debian: libfaketime)")
    with tempfile.TemporaryDirectory(prefix="data-set-") as name:
        try:
            release = earlier_release(revision, Path(name))
        except CannotInstall as error:
            parser.error(str(error))
        written = [write(release, kind, Path(name), libraries[0]) for kind in KINDS]
        target.mkdir()
        for path in written:
            print_line(f"wrote {shutil.copy(path, target)}")


if __name__ == "__main__":
    main()
