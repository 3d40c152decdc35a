"""Builds the images. A change of only Python code reuses the compiled modules and the installed libraries."""

from __future__ import annotations

import fcntl
import hashlib
import shlex
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.docs.markdown import blocks, examples, typed
from tests.system.platforms.shell import Shell

FILES = Path(__file__).parent / "image"
BUILD = "docker build --network host"
BUILD_LIMIT_S = 1800
RELEASES = ("shop:1.0", "shop:1.1")
NODE = "tenure:0.1.0"
LEASE_CLIENT = "tenure-test-leases:1"
DAEMON = "consumer:1.0"
SYSTEMD = "tenure-test-systemd:1"
PLAIN_MACHINE = "tenure-test-plain:1"


def copy_checkout(source: Path, target: Path) -> None:
    """Copy what the builds need, so that the docs' commands do not write to the real checkout."""
    ignored = shutil.ignore_patterns("__pycache__", "*.so", "*.egg-info")
    for name in ("cluster", "deploy", "ext", "src"):
        shutil.copytree(source / name, target / name, symlinks=True, ignore=ignored)
    for name in ("pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "LICENSE"):
        shutil.copy(source / name, target)
    shutil.copytree(FILES, target / "image", ignore=ignored)
    app = (target / "deploy/embedded/app.py").read_text()
    (target / "image/second_app.py").write_text(app + examples("docs/raft-group.md")["release"])


def _fingerprint(shell: Shell) -> str:
    """Return a hash of all that goes into the guide's images, apart from Python code."""
    generate = "import runpy; print(runpy.run_path('ext/protocol.py')['sources']())"
    text = shell.run(f'PYTHONPATH=src {shlex.quote(sys.executable)} -B -c "{generate}"', logged=False)
    for pattern in ("ext/**/*.p?[xdi]", "deploy/**/Containerfile", "setup.py"):
        text += "".join(file.read_text() for file in sorted(shell.directory.glob(pattern)))
    text += (shell.directory / "pyproject.toml").read_text().partition("[dependency-groups]")[0]
    return hashlib.sha256(text.encode()).hexdigest()[:12]


@contextmanager
def _building(shell: Shell) -> Iterator[None]:
    """Provide the base images, and keep other runs from compiling at the same time or overwriting the tags."""
    with Path(tempfile.gettempdir(), "tenure-test-images.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shell.run("bash image/bases.sh", limit_s=BUILD_LIMIT_S)
        yield


def build_systemd(shell: Shell) -> None:
    """Build a machine on which the docs' command has installed tenure. Any change of tenure compiles it again."""
    _build_machine(shell, SYSTEMD, "standalone", typed("docs/standalone.md", "python3 -m venv"))


def build_plain_machine(shell: Shell) -> None:
    """Build a machine on which the first of the guide's commands has run, because only that one needs the network."""
    lines = [line for block in blocks("docs/raft-group.md") for line in block.text.splitlines()]
    (install,) = [line for line in lines if line.startswith("python3 -m venv")]
    _build_machine(shell, PLAIN_MACHINE, "shop", install)


def _build_machine(shell: Shell, image: str, stage: str, install: str) -> None:
    (shell.directory / "install.sh").write_text(install)
    with _building(shell):
        shell.run(f"{BUILD} -f image/systemd.Containerfile --target {stage} -t {image} .", limit_s=BUILD_LIMIT_S)


def build(shell: Shell, images: tuple[str, ...], *, save: bool) -> list[str]:
    """Build these images from the copy of a checkout that is the shell's directory.

    Another run may take over their names, so this returns their ids, and can ``save`` them as ``images.tar``.
    """
    stages = {RELEASES[0]: "first-release", RELEASES[1]: "second-release", NODE: "node", LEASE_CLIENT: "lease-client"}
    tag = _fingerprint(shell)
    shell.run(typed("docs/raft-group.md", "cp -r"))
    with _building(shell):
        if not shell.succeeds(f"docker image inspect --format . tenure-test-node:{tag} tenure-test-shop:{tag}"):
            printed = typed("docs/standalone.md", "docker build") + "\ncd my-shop\n"
            printed += typed("docs/raft-group.md", "docker build")
            shell.run(printed.replace("docker build", BUILD), limit_s=BUILD_LIMIT_S)
            shell.run(f"docker tag {NODE} tenure-test-node:{tag}; docker tag {RELEASES[0]} tenure-test-shop:{tag}")
        for image in images:
            if image == DAEMON:
                # This one starts from NODE, which must come before it. Its program reports to the test.
                shell.run("install image/consume.py deploy/daemon/consume")
                shell.run(typed("docs/commands.md", "docker build").splitlines()[-1].replace("docker build", BUILD))
                continue
            shell.run(f"{BUILD} -f image/Containerfile --build-arg TAG={tag} --target {stages[image]} -t {image} .")
        if save:
            shell.run(f"docker save --output images.tar tenure-test-pause:1 {' '.join(images)}")
        return shell.run("docker image inspect --format {{.Id}} " + " ".join(images)).split()
