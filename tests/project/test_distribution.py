"""The contents of the sdist and the wheel, and that the wheel works in a fresh environment outside the checkout."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.project.support_build import Built, run_builder
from tests.support.project_files import ROOT, needs_repository

COMPILED = [path.stem for path in sorted((ROOT / "ext" / "cluster").glob("*.pyx"))]

# Building compiles the extensions, which is slow on a busy machine.
pytestmark = pytest.mark.timeout(900)


def install(wheel: Path, directory: Path) -> Path:
    """Return the interpreter of a fresh virtual environment that has only the wheel and its dependencies.

    The dependencies are linked from the current environment, so that no network is needed. A separate test checks that
    the wheel declares them.
    """
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(directory)], check=True)
    python = directory / "bin" / "python"
    site = directory / "lib" / f"python{sysconfig.get_python_version()}" / "site-packages"
    for name in ("pysyncobj", "msgpack", "cronsim"):
        spec = find_spec(name)
        assert spec is not None
        assert spec.origin is not None
        (site / name).symlink_to(Path(spec.origin).parent)
    # Without --ignore-installed, pip would find the checkout on PYTHONPATH and skip the installation.
    arguments = ["install", "--quiet", "--ignore-installed", "--no-deps", "--no-index", str(wheel)]
    subprocess.run([sys.executable, "-m", "pip", "--python", str(python), *arguments], check=True)
    return python


@pytest.fixture(scope="module")
def python(built: Built, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(built.wheel, tmp_path_factory.mktemp("venv"))


def run(python: Path, *arguments: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    environ = {key: value for key, value in os.environ.items() if not key.startswith("PYTHON")}
    return subprocess.run(
        [str(python), *arguments], cwd=cwd, env=environ, capture_output=True, text=True, check=False, timeout=60
    )


def test_wheel_contains_packages_stubs_and_compiled_modules(built: Built) -> None:
    names = built.wheel_names()
    assert {"tenure/cluster/py.typed", "tenure/py.typed", "tenure/cluster/__main__.py", "tenure/__main__.py"} <= names
    assert {"cluster.py", "pytest_tenure.py"} <= names
    assert COMPILED
    for module in COMPILED:
        assert f"tenure/cluster/{module}.pyi" in names
        assert f"tenure/cluster/{module}{sysconfig.get_config_var('EXT_SUFFIX')}" in names
    # Check that no Python file of the checkout is missing from the wheel.
    for top, prefix in ((ROOT / "cluster", "tenure/cluster"), (ROOT / "src" / "tenure", "tenure")):
        for path in top.rglob("*.py"):
            assert f"{prefix}/{path.relative_to(top).as_posix()}" in names


def test_wheel_and_sdist_contain_the_dashboard(built: Built) -> None:
    directory = ROOT / "src" / "tenure" / "web"
    names = {f"tenure/web/{path.name}" for path in directory.iterdir() if path.suffix in (".html", ".css", ".js")}
    assert "tenure/web/page.js" in names
    assert names <= built.wheel_names()
    assert {f"src/{name}" for name in names} <= built.sdist_names()


def test_wheel_contains_nothing_else(built: Built) -> None:
    suffix = str(sysconfig.get_config_var("EXT_SUFFIX"))
    strays = {
        name
        for name in built.wheel_names()
        if not name.startswith(("tenure/", "tenure-", "cluster.py", "pytest_tenure.py"))
        or name.endswith((".c", ".pyx", ".pxd", ".pxi", ".pyc"))
        or (name.endswith(".so") and not name.endswith(suffix))
    }
    assert not strays


def test_sdist_contains_sources_and_no_generated_files(built: Built) -> None:
    names = built.sdist_names()
    assert {f"ext/cluster/{module}.pyx" for module in COMPILED} <= names
    assert {
        "ext/cluster/__init__.pxd",
        "README.md",
        "CHANGELOG.md",
        "SECURITY.md",
        "LICENSE",
        "tox.ini",
        "deno.json",
        "docs/internals/protocol.md",
        "tests/support/__init__.py",
        "setup.py",
        "pyproject.toml",
        # cibuildwheel reads this file from the sdist.
        ".ci/requirements.txt",
    } <= names
    assert not {
        name for name in names if name.endswith((".c", ".so", ".pyc", ".new")) and not name.startswith("bench/")
    }
    assert not {name for name in names if name.startswith(("build/", "dist/", ".tox/"))}


def test_wheel_declares_dependencies_and_entry_points(built: Built) -> None:
    metadata, scripts = built.metadata(), built.metadata("entry_points.txt")
    assert "Requires-Dist: pysyncobj==0.3.17" in metadata
    assert "Requires-Dist: msgpack" in metadata
    assert "Requires-Dist: cryptography" in metadata
    assert "Requires-Dist: uvloop" in metadata
    assert "Requires-Python: >=3.10" in metadata
    assert "License-Expression: MIT" in metadata
    assert "tenure = tenure.cli.entry:main" in scripts
    assert "[pytest11]\ntenure = pytest_tenure" in scripts


@pytest.mark.parametrize("arguments", [["-m", "cluster"], ["-m", "tenure"]])
def test_installed_cli_runs_outside_the_checkout(python: Path, arguments: list[str], tmp_path: Path) -> None:
    result = run(python, *arguments, "--help", cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    assert "lock" in result.stdout
    assert " ".join(["python", *arguments]) in result.stdout


def test_the_script_is_installed(python: Path, tmp_path: Path) -> None:
    script = python.with_name("tenure")
    result = subprocess.run([script, "--help"], cwd=tmp_path, capture_output=True, text=True, check=True, timeout=60)
    assert "usage: tenure COMMAND" in result.stdout
    version = subprocess.run(
        [script, "--version"], cwd=tmp_path, capture_output=True, text=True, check=True, timeout=60
    )
    assert version.stdout.startswith("tenure 0.")


PROGRAM = """
import tenure
with tenure.local() as coordinator:
    assert "site-packages" in tenure.__file__, tenure.__file__
    lease = coordinator.acquire("nightly", lease_time=5)
    assert coordinator.acquire("nightly", lease_time=5) is None
    lease.release()
    print(tenure.LeaderElector(coordinator).run_if_leader("nightly", lambda: "led"))
"""


def test_a_program_runs_on_the_installed_wheel(python: Path, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    result = run(python, "program.py", cwd=tmp_path)
    assert (result.returncode, result.stdout.strip()) == (0, "led"), result.stderr


@needs_repository
@pytest.mark.campaign
@pytest.mark.shows("N6")
def test_a_program_runs_after_installing_a_zip_of_the_last_commit(tmp_path: Path) -> None:
    subprocess.run(
        ["git", "archive", "--prefix=tenure/", f"--output={tmp_path}/tenure.zip", "HEAD"], cwd=ROOT, check=True
    )
    # These are the two halves of `pip install`. The first runs in this environment, which has the build tools.
    run_builder(
        tmp_path, "pip", "wheel", "--no-build-isolation", "--no-deps", "--no-index", "--no-cache-dir", "tenure.zip"
    )
    (wheel,) = tmp_path.glob("*.whl")
    result = run(install(wheel, tmp_path / "venv"), "-c", PROGRAM, cwd=tmp_path)
    assert (result.returncode, result.stdout.strip()) == (0, "led"), result.stderr


@pytest.mark.shows("H2")
def test_program_may_have_its_own_cluster_module(python: Path, tmp_path: Path) -> None:
    (tmp_path / "cluster.py").write_text('NODES = "mine"\n')
    (tmp_path / "program.py").write_text("import cluster\n" + PROGRAM + "print(cluster.NODES)\n")
    result = run(python, "program.py", cwd=tmp_path)
    assert (result.returncode, result.stdout.split()) == (0, ["led", "mine"]), result.stderr
    help_text = run(python, "-m", "tenure", "--help", cwd=tmp_path)
    assert help_text.returncode == 0, help_text.stderr
