"""``tenure demo``: elect a leader and run a billing job, and kill the leader in the middle of it."""

from tenure.cli.demo.story import DESCRIPTION, EXAMPLE, declare, execute

__all__ = ["DESCRIPTION", "EXAMPLE", "declare", "execute"]
