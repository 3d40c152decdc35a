"""``tenure demo``: run a billing job while its workers are being killed."""

from tenure.cli.demo.story import DESCRIPTION, EXAMPLE, declare, execute

__all__ = ["DESCRIPTION", "EXAMPLE", "declare", "execute"]
