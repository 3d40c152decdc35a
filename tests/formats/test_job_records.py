"""The records of jobs never change: processes of two releases read each other's. ``jobs-1.json`` has the stored ones."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tenure.core.jobs import bell
from tenure.core.jobs.ledger import Ledger
from tenure.core.jobs.registry import About, about_key
from tenure.core.jobs.runs import FORMAT, Intent, Marker, RunRecord, Step, Suspect, Verdict, decode, encode
from tenure.core.jobs.schedules import Control, RunLog, control_key, run_id
from tenure.jobs.steps import key_of
from tests.contract.support_backend import plain

pytestmark = [pytest.mark.fast, pytest.mark.shows("J3")]

STORED = Path(__file__).with_name(f"jobs-{FORMAT}.json")
STEPS = {
    "charge": Step("k1", 2, done=True, result={"id": "é"}),
    "mail": Step("k2", 2, 1, [Intent(7, "host:1", 5.5)], 60.0, 6.5),
}
ITEM = RunRecord(
    "night:4",
    "b1",
    1.5,
    2,
    ["a"],
    1000,
    3,
    "in_doubt",
    2,
    9.5,
    "why",
    None,
    4,
    STEPS,
    "night",
    6,
    None,
    0,
    2.5,
    "host:1",
    1,
)
RECORDS = {
    "run": RunRecord("night", "b1", 1.5, 2, after=4, aside=ITEM, misses=1),
    # Without the keys that were added since.
    "marker": replace(Marker.of(ITEM, "done", 10.5), steps=None),
    "verdict": Verdict(False, "person", 8.5, new_key=True),
    "suspect": Suspect("billing", "night:4", "mail", "k2", 7, "host:1", 5.5, 11.5),
    "about": About("billing", "job", "@daily UTC", None, "@daily", "UTC", 2),
}


def samples() -> dict[str, Any]:
    with plain() as coordinator:
        ledger = Ledger(coordinator, "billing")
    claim: Any = SimpleNamespace(ledger=ledger, run=ITEM)
    keys = [
        ledger.key("open", "night"),
        ledger.key("done", "é"),
        ledger.verdict_key(ITEM, "k2", 7),
        ledger.lease_name("night"),
    ]
    return {
        **{name: encode(record).decode() for name, record in RECORDS.items()},
        "keys": [*keys, ledger.bell, about_key("billing"), control_key("every day"), bell.KEY],
        "ids of times": [run_id(1000), run_id(1001)],
        "idempotency keys": [key_of(claim, "charge", 0), key_of(claim, "charge", 1)],
        "control": Control(True, 1000, 2, 3000, 4, 5).encode().decode(),
        "runs of another scheduler": RunLog(None, (), "why", 1000, 2000).encode().decode(),
    }


def test_records_and_idempotency_keys_stay_as_they_are() -> None:
    assert samples() == json.loads(STORED.read_text()), (
        "open runs depend on these: see 'Change a format' in docs/contributing.md"
    )


@pytest.mark.parametrize("name", RECORDS)
def test_stored_record_is_read_also_with_a_key_of_a_later_release(name: str) -> None:
    stored = {**json.loads(json.loads(STORED.read_text())[name]), "later": 1}
    assert decode(type(RECORDS[name]), name, json.dumps(stored).encode()) == RECORDS[name]
