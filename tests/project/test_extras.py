"""The distribution installs and runs with each extra alone, using both the lowest and the highest allowed versions.

These tests download packages.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.project.support_build import Built
from tests.support.project_files import ROOT, read

pytestmark = pytest.mark.timeout(900)

EXTRAS = re.findall(
    r"^(\w+) = ",
    read("pyproject.toml").partition("[project.optional-dependencies]")[2].partition("\n[")[0],
    re.MULTILINE,
)
STORES = {
    **{
        name: f"{name}://127.0.0.1:1/shop" for name in ("postgresql", "mysql", "etcd", "consul", "zookeeper", "mongodb")
    },
    "redis": "redis://127.0.0.1:1",
    "kubernetes": "kubernetes://?kubeconfig=kubeconfig",
    "dynamodb": "dynamodb://shop?endpoint_url=http://127.0.0.1:1&region=eu-west-1",
}
# The part of StoreContract that uses every call of a client library.
EVERY_CALL = "another_client_reads or several_swaps or clear_empties or listener_is_woken"
KUBECONFIG = """{"current-context": "c", "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
"clusters": [{"name": "c", "cluster": {"server": "http://127.0.0.1:1"}}],
"users": [{"name": "u", "user": {"token": "t"}}]}"""


def succeed(*command: object, cwd: Path, **variables: str) -> str:
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    done = subprocess.run(
        list(map(str, command)), cwd=cwd, env={**environ, **variables}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, (done.stdout + done.stderr)[-4000:]
    return done.stdout


def install(directory: Path, *arguments: object) -> Path:
    """Install packages into the virtual environment in ``directory``, creating it if needed. Return its Python."""
    pytest.importorskip("uv")
    uv, python = (sys.executable, "-m", "uv"), directory / "venv/bin/python"
    if not python.exists():
        succeed(*uv, "venv", "--python", sys.executable, "venv", cwd=directory)
    succeed(*uv, "pip", "install", "--python", python, *arguments, cwd=directory, CFLAGS="-O0")
    return python


def requirements(built: Built, extra: str) -> list[str]:
    """List the requirements of an extra, because uv only picks the lowest versions for direct requirements."""
    lines = [line.partition("; ") for line in re.findall(r"^Requires-Dist: (.+)$", built.metadata(), re.MULTILINE)]
    return [wanted for wanted, _, marker in lines if "extra ==" not in marker or f'extra == "{extra}"' in marker]


@pytest.mark.parametrize("versions", [pytest.param("lowest-direct", marks=pytest.mark.campaign), "highest"])
@pytest.mark.parametrize("extra", ["", *(pytest.param(extra, marks=pytest.mark.campaign) for extra in EXTRAS)])
def test_extra_works_alone(extra: str, versions: str, built: Built, tmp_path: Path) -> None:
    python = install(tmp_path, "--resolution", versions, built.wheel, *requirements(built, extra))
    if not extra:
        assert "30 of 30" in succeed(python, "-m", "tenure", "demo", "--customers", 30, cwd=tmp_path)
        return
    (tmp_path / "kubeconfig").write_text(KUBECONFIG)
    program = Path(__file__).with_name("program_extras.py")
    assert (
        succeed(
            python, program, STORES.get(extra, extra), cwd=tmp_path, AWS_ACCESS_KEY_ID="a", AWS_SECRET_ACCESS_KEY="b"
        )
        == "works\n"
    )
    if extra in STORES and versions == "lowest-direct":
        # This keeps the installed versions. The store tests are skipped if their server is not installed.
        stand_in = ["moto[dynamodb]", "flask", "flask-cors"] if extra == "dynamodb" else []
        install(tmp_path, "--group", f"{ROOT}/pyproject.toml:test", *stand_in)
        succeed(python, "-m", "pytest", "-q", f"tests/stores/test_{extra}.py", "-k", EVERY_CALL, cwd=ROOT)


def resolve_for_all_systems(directory: Path, wanted: list[str], *options: str) -> list[str]:
    """Return the versions that a lock file would have for these requirements, without installing them."""
    pytest.importorskip("uv")
    (directory / "wanted.txt").write_text("\n".join(wanted))
    command = (sys.executable, "-m", "uv", "pip", "compile", "--universal", "--no-header", "--no-annotate")
    pythons = ("--python", sys.executable, "--python-version", "3.10")
    return succeed(*command, *pythons, *options, "wanted.txt", cwd=directory).splitlines()


@pytest.mark.shows("U18")
@pytest.mark.parametrize("extra", ["", *EXTRAS])
def test_project_with_the_newest_dependencies_can_add_tenure(extra: str, built: Built, tmp_path: Path) -> None:
    names = [Requirement(each).name for each in requirements(built, extra)]
    newest = resolve_for_all_systems(tmp_path, names, "--no-deps")
    assert any(each.startswith("cryptography==") for each in newest)
    # A release has a wheel for each system and Python version, and they all have the same requirements.
    version = built.wheel.name.split("-")[1]
    wheel = tmp_path / f"tenure-{version}-py3-none-any.whl"
    shutil.copy(built.wheel, wheel)
    resolve_for_all_systems(tmp_path, [*newest, f"tenure[{extra}] @ {wheel.as_uri()}"])
