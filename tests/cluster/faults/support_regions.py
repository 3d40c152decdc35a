"""The settings of a Raft group whose nodes are in three regions."""

from __future__ import annotations

from tenure.cluster.config import ELECTIONS

ONE_WAY_S = 0.05
# The election timeout that the documentation recommends for this setup.
OPTIONS = ("--durability", "process", "--election-timeout", str(ELECTIONS["region"][0]))
