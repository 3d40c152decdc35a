"""Builds the distribution."""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
import zipfile
from dataclasses import dataclass
from pathlib import Path

from tests.house import ROOT


@dataclass(frozen=True)
class Built:
    sdist: Path
    wheel: Path

    def sdist_names(self) -> set[str]:
        """Paths inside the sdist, without its top directory."""
        with tarfile.open(self.sdist) as archive:
            return {name.partition("/")[2] for name in archive.getnames()}

    def metadata(self, file: str = "METADATA") -> str:
        """A file of the wheel's ``.dist-info``."""
        with zipfile.ZipFile(self.wheel) as archive:
            (name,) = [name for name in archive.namelist() if name.endswith(f".dist-info/{file}")]
            return archive.read(name).decode()

    def wheel_names(self) -> set[str]:
        with zipfile.ZipFile(self.wheel) as archive:
            return set(archive.namelist())


def build(directory: Path) -> Built:
    """The sdist, and the wheel made from it: what is not in the sdist cannot be in the wheel."""
    result = subprocess.run(
        [sys.executable, "-m", "build", "--no-isolation", "--outdir", str(directory), str(ROOT)],
        capture_output=True,
        text=True,
        cwd=directory,
        # Four times as fast. All other tests run the optimized modules.
        env={**os.environ, "CFLAGS": "-O0"},
        check=False,
    )
    assert result.returncode == 0, (result.stdout + result.stderr)[-4000:]
    (sdist,) = directory.glob("*.tar.gz")
    (wheel,) = directory.glob("*.whl")
    return Built(sdist, wheel)
