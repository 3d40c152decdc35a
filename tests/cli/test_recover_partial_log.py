"""``recover`` beside a spare that had only begun to catch up. The group simulation runs the recovery itself."""

from __future__ import annotations

from argparse import Namespace

import pytest

from tenure import UsageError
from tenure.cli.group.recover_running import _check_empty
from tenure.cluster.protocol.status import LogEnd, Report
from tenure.cluster.recovery.recover import Survivors

SPARE = Report("a", cluster_id=b"group", voters=3, position=(2, 10))


def test_partial_log_needs_the_longest_lease_and_can_be_ignored() -> None:
    survivors = Survivors({"a": SPARE}, ())
    with pytest.raises(UsageError, match="partial log needs --longest-lease"):
        _check_empty(Namespace(empty=False, longest_lease=0), survivors)
    _check_empty(Namespace(empty=False, longest_lease=30), survivors)
    assert not survivors.without_logs_of_spares().holders


@pytest.mark.parametrize(("group", "index", "best"), [(b"group", 9, 10), (b"group", 11, 11), (b"earlier", 11, 10)])
def test_partial_log_is_used_unless_a_later_one_was_set_aside(group: bytes, index: int, best: int) -> None:
    assert SPARE._replace(set_aside=LogEnd(group, 2, index)).best_log == (b"group", 2, best)
