"""The settings of a Raft group whose nodes are in three regions."""

from __future__ import annotations

ONE_WAY_S = 0.05
# The documentation recommends the default election timeout for this setup.
OPTIONS = ("--durability", "process")
