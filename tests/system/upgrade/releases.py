"""Installs the earlier release in a directory, from where it takes precedence over this one."""

from __future__ import annotations

import compileall
import os
import subprocess
import sys
import zipfile
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple

from packaging.requirements import Requirement

from bench.report import ROOT, print_line

_DESCRIBE: Final = """\
import tenure
from tenure.cluster.protocol.limits import FORMAT_LEVEL
print(tenure.__version__, FORMAT_LEVEL, tenure.__file__)"""
_BUILD: Final = "import sys, setuptools.build_meta as backend; backend.build_wheel(sys.argv[1])"


class CannotInstall(Exception):
    """The message says why, and what to do."""


class Release(NamedTuple):
    """A release of tenure, and the environment in which Python imports it from the file ``location``."""

    label: str
    version: str
    format_level: int
    location: str
    environment: dict[str, str]

    @property
    def minor_version(self) -> list[str]:
        return self.version.split(".")[:2]


def this_release() -> Release:
    return _describe("new", _environment())


def earlier_release(source: str, directory: Path) -> Release:
    """Install a wheel or a git revision in ``directory``. Raises CannotInstall."""
    wheel = Path(source) if source.endswith(".whl") else _build(source, directory)
    target = directory / "old"
    try:
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(target)
    except (OSError, zipfile.BadZipFile) as error:
        raise CannotInstall(f"cannot read the wheel {source}: {error}") from None
    compileall.compile_dir(target, quiet=2)
    _install_other_dependencies(target)
    release = _describe("old", _environment() | {"PYTHONPATH": str(target)})
    if not Path(release.location).is_relative_to(target):
        raise CannotInstall(f"{source} does not contain the package tenure")
    return release


def _environment() -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
    # Many processes start, and each would take several times as long without cached bytecode.
    return inherited | {"PYTHONDONTWRITEBYTECODE": ""}


def _describe(label: str, environment: dict[str, str]) -> Release:
    failure = f"cannot import the {label} release; check that it was built for this Python and platform"
    output = _run([sys.executable, "-c", _DESCRIBE + "\nimport tenure.cluster._table"], failure, environment)
    version, level, location = output.strip().split(" ", 2)
    return Release(label, version, int(level), location, environment)


def _build(revision: str, directory: Path) -> Path:
    source, archive = directory / "source", directory / "source.tar"
    failure = f"{revision!r} is neither a file that ends in .whl, nor a git revision of {ROOT}; pass a wheel"
    _run(["git", "archive", f"--output={archive}", revision], failure)
    source.mkdir()
    _run(["tar", "-xf", str(archive)], f"cannot unpack {revision}", cwd=source)
    print_line(f"building {revision}, which takes a minute or two")
    # Without optimization, compiling takes a fraction of the time.
    environment = {"CFLAGS": "-O0"} | _environment()
    _run([sys.executable, "-c", _BUILD, str(directory)], f"cannot build {revision}", environment, source)
    (wheel,) = directory.glob("*.whl")
    print_line(f"built {wheel.name}")
    return wheel


def _install_other_dependencies(target: Path) -> None:
    """Install the dependencies that this environment lacks, or has in another version."""
    required = [
        Requirement(text) for each in metadata.distributions(path=[str(target)]) for text in each.requires or ()
    ]
    applicable = [each for each in required if each.marker is None or each.marker.evaluate({"extra": ""})]
    if missing := [f"{each.name}{each.specifier}" for each in applicable if not _is_installed(each)]:
        print_line(f"installing {', '.join(missing)} for the old release")
        _run([sys.executable, "-m", "pip", "install", "--target", str(target), *missing], "pip has failed")


def _is_installed(requirement: Requirement) -> bool:
    try:
        return requirement.specifier.contains(metadata.version(requirement.name), prereleases=True)
    except metadata.PackageNotFoundError:
        return False


def _run(command: list[str], failure: str, environment: dict[str, str] | None = None, cwd: Path = ROOT) -> str:
    try:
        done = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    except OSError as error:
        raise CannotInstall(f"{failure}\n{error}") from None
    if done.returncode:
        raise CannotInstall("\n".join([failure, *done.stderr.splitlines()[-10:]]))
    return done.stdout
