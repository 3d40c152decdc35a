"""The seeds of a test run. They are fixed, except in a campaign, which sets the variables that are read here."""

from __future__ import annotations

import os

FIXED_SEED = 1000


def first_seed() -> int:
    return int(os.environ.get("TEST_SEED") or FIXED_SEED)


def seed_factor() -> int:
    """Return how many times their usual number of seeds the tests of the campaign tier explore."""
    return int(os.environ.get("TEST_SEED_FACTOR") or 1)


def seeds(count: int) -> range:
    """Return consecutive seeds. Assert nothing about them that an unlucky seed could break."""
    return range(first_seed(), first_seed() + count)
