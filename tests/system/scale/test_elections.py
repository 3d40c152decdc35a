"""The reports of elections stay small, however many names and processes come and go."""

from __future__ import annotations

import pytest

from tests.electors.reports.support import check_storage_with_many_names, check_storage_with_short_lived_processes
from tests.electors.support_presence import Fleet, fleet

__all__ = ["fleet"]

pytestmark = pytest.mark.timeout(1800)


def test_a_hundred_thousand_names(fleet: Fleet) -> None:
    check_storage_with_many_names(fleet, 100_000)


def test_three_thousand_short_lived_processes(fleet: Fleet) -> None:
    check_storage_with_short_lived_processes(fleet, 3000)
