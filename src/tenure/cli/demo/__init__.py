"""``demo``: a job bills customers while its workers are killed."""

from tenure.cli.demo.story import DESCRIPTION, EXAMPLE, declare, execute

__all__ = ["DESCRIPTION", "EXAMPLE", "declare", "execute"]
