"""The wire and disk formats of an existing format level never change."""

from __future__ import annotations

import pytest

from tenure.cluster._table import LeaseTable
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import FIRST_FORMAT_LEVEL, FORMAT_LEVEL
from tenure.cluster.protocol.operations import LOGGED
from tests.formats.samples import make, stored

pytestmark = [pytest.mark.quick, pytest.mark.shows("J3")]

LEVELS = range(FIRST_FORMAT_LEVEL, FORMAT_LEVEL + 1)
ADVICE = "other releases cannot read this: see 'Change a format' in docs/internals/contributing.md"


@pytest.mark.parametrize("level", LEVELS)
def test_formats_change_only_with_a_new_level(level: int) -> None:
    then = stored(level)
    now = make(level, then["scripts"])
    if level < FORMAT_LEVEL:
        now = {name: value for name, value in now.items() if name in then["samples"]}
    # New requests that never enter the log are allowed, because an older node simply rejects them.
    added = {f"{about} {code.name}" for code in set(Op) - LOGGED for about in ("Op", "arguments of")} - then[
        "samples"
    ].keys()
    assert {name: value for name, value in now.items() if name not in added} == then["samples"], ADVICE


@pytest.mark.parametrize("level", LEVELS)
def test_stored_snapshots_are_still_read(level: int) -> None:
    snapshots = [
        bytes.fromhex(value)
        for name, value in stored(level)["samples"].items()
        if name.startswith("snapshot of the table")
    ]
    assert snapshots
    for snapshot in snapshots:
        table = LeaseTable()
        table.restore(snapshot)
        assert table.snapshot() == snapshot, ADVICE
