"""Raft groups of real node processes, re-exported from ``tenure.testing``."""

from __future__ import annotations

from pathlib import Path

from tenure.testing import NodeGroup, NodeProcess, free_ports
from tenure.testing._node_group import READY_WITHIN_S

__all__ = ["READY_WITHIN_S", "ROOT", "NodeGroup", "NodeProcess", "free_ports"]

ROOT = Path(__file__).resolve().parents[2]
