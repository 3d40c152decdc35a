"""Download the other systems' servers and clients into ``build/peers/``, without installing anything system-wide."""

from __future__ import annotations

import importlib.util
import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from bench.report import ROOT

HOME = ROOT / "build" / "peers"
# The Debian release that has recent packages of ZooKeeper and etcd. They also run on other releases.
RELEASE = "trixie"
ZOOKEEPER = (
    "libzookeeper-java",
    "libslf4j-java",
    "libdropwizard-metrics-java",
    "libsnappy-java",
    "libcommons-io-java",
    "libnetty-java",
)
# ``zookeeper`` must be last, because its manifest adds the system's jars, which would shadow any listed after it.
JARS = ("zookeeper-jute", "slf4j-api", "slf4j-nop", "metrics-core", "snappy-java", "commons-io", "netty-*", "zookeeper")
CLIENTS = ("redis", "hiredis", "psycopg", "psycopg_binary", "kazoo", "etcd3gw", "aetcd", "psycopg2", "tooz", "trustme")


class CannotInstall(RuntimeError):
    """A dependency could not be installed. The message says which one and what to do."""


def run(command: Sequence[str], hint: str, cwd: Path | None = None) -> str:
    """Run a command and return its output. Raises CannotInstall with the hint if it fails or does not exist."""
    try:
        return subprocess.run(command, cwd=cwd, check=True, capture_output=True, text=True).stdout
    except FileNotFoundError:
        raise CannotInstall(f"{command[0]} is not installed; {hint}") from None
    except subprocess.CalledProcessError as error:
        raise CannotInstall(f"{' '.join(command[:4])} … failed; {hint}\n{error.stderr.strip()}") from None


def libraries(group: str = "peers", modules: Sequence[str] = CLIENTS) -> None:
    """Make the ``modules`` of a dependency group importable, preferring those that are already installed."""
    target = str(HOME / group)
    if target not in sys.path:
        sys.path.append(target)
    if all(importlib.util.find_spec(name) for name in modules):
        return
    # Parse the file with a regex, because ``pip --group`` needs pip 25.1 and ``tomllib`` needs Python 3.11.
    (line,) = re.findall(rf"^{group} = (.*)$", (ROOT / "pyproject.toml").read_text(), re.MULTILINE)
    wanted = json.loads(line)
    run(
        [sys.executable, "-m", "pip", "install", "--quiet", "--target", target, *wanted],
        f"or install {shlex.join(wanted)}",
    )
    importlib.invalidate_caches()


def from_conda(package: str, program: str) -> str:
    """Return the path of a program on the PATH, or else install it from conda-forge."""
    if found := shutil.which(program):
        return found
    prefix = HOME / package
    if not (prefix / "bin" / program).exists():
        hint = f"or put {program} on the PATH"
        run(
            ["micromamba", "create", "--quiet", "--yes", "--prefix", str(prefix), "--channel", "conda-forge", package],
            hint,
        )
    return str(prefix / "bin" / program)


def from_debian(packages: Sequence[str]) -> Path:
    """Download and unpack Debian packages, using private package lists, and return their directory."""
    target = HOME / packages[0]
    if target.exists():
        return target
    apt = HOME / "apt"
    for part in ("lists/partial", "cache/archives/partial", "packages"):
        (apt / part).mkdir(parents=True, exist_ok=True)
    hint = "this requires Debian; use --only to skip this system"
    mirror = run(["apt-get", "indextargets", "--format", "$(SITE)", "Created-By: Packages"], hint).splitlines()[0]
    (apt / "sources.list").write_text(f"deb {mirror} {RELEASE} main\n")
    options = {"Dir::Etc::SourceList": "sources.list", "Dir::State::Lists": "lists", "Dir::Cache": "cache"}
    command = ["apt-get", "--quiet", "-o", "Dir::Etc::SourceParts=/dev/null"]
    command += [word for name, path in options.items() for word in ("-o", f"{name}={apt / path}")]
    run([*command, "update"], hint)
    run([*command, "download", *packages], hint, cwd=apt / "packages")
    partial = target.with_suffix(".partial")
    for package in packages:
        for file in (apt / "packages").glob(f"{package}_*.deb"):
            run(["dpkg-deb", "--extract", str(file), str(partial)], hint)
    partial.rename(target)
    return target


def etcd() -> str:
    """Return etcd from the PATH, or else Debian's. conda-forge's is 3.4, which is many times slower under load."""
    return shutil.which("etcd") or str(from_debian(["etcd-server"]) / "usr/bin/etcd")


def zookeeper() -> list[str]:
    """The command that starts a ZooKeeper server, without its configuration."""
    java = from_conda("openjdk", "java")
    directory = from_debian(ZOOKEEPER) / "usr/share/java"
    jars = [str(path) for name in JARS for path in sorted(directory.glob(f"{name}.jar"))]
    return [java, "-Xmx1g", "-cp", ":".join(jars), "org.apache.zookeeper.server.quorum.QuorumPeerMain"]
