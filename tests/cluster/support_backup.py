"""Runs the commands that back up and restore a Raft group."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.cli.support_cli import tenure as command
from tests.support.nodes import NodeProcess


def run_json(arguments: Sequence[str], cwd: Path) -> Any:
    """Run a command with ``--json``, check that it succeeds, and return its parsed output."""
    done = command([*arguments, "--json"], cwd)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def restore(node: NodeProcess, saved: str, cwd: Path) -> Any:
    """Restore the backup into a new data directory for this node."""
    node.data_dir = node.data_dir.with_name(node.data_dir.name + "-restored")
    group = ["--listen", node.address, "--peers", ",".join(node.peers), "--data-dir", str(node.data_dir)]
    return run_json(["snapshot", "restore", saved, *group], cwd)
