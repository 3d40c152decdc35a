"""Two releases share the documents and tables in a store, so their formats only change on purpose."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator
from typing import Any

import pytest

from tenure.stores.rules import bodies
from tests.formats.store_samples import BODIES, EVENT, WRITE_ID, rate_limit, samples, stored, with_new_fields

pytestmark = [pytest.mark.quick, pytest.mark.shows("J3")]

ADVICE = "other releases depend on this format: see docs/internals/contributing.md"


def named_tuples_in(value: Any) -> Iterator[Any]:
    if hasattr(value, "_fields"):
        yield value
    for each in value if isinstance(value, tuple) else ():
        yield from named_tuples_in(each)


def test_samples_set_every_field_of_every_document() -> None:
    kinds = [each for each in vars(bodies).values() if isinstance(each, type) and issubclass(each, bodies.Body)]
    assert {type(body) for body in BODIES} == set(kinds)
    inherited = {field.name for field in dataclasses.fields(bodies.Body)}
    for body in BODIES:
        values = {field.name: getattr(body, field.name) for field in dataclasses.fields(body)}
        unset = {name for name, value in values.items() if value == getattr(type(body)(), name)}
        assert unset == ({"unknown"} if type(body) is bodies.Body else inherited)
        for part in named_tuples_in(tuple(values.values())):
            assert not [name for name, default in part._field_defaults.items() if getattr(part, name) == default]


def test_documents_and_tables_match_the_newest_stored_samples() -> None:
    assert samples() == {kind: texts[-1] for kind, texts in stored().items()}, ADVICE


@pytest.mark.parametrize("body", BODIES, ids=lambda body: type(body).__name__)
def test_every_stored_document_is_read_without_loss(body: bodies.Body) -> None:
    texts = stored()[type(body).__name__]
    assert bodies.decode(type(body), "key", texts[-1].encode()) == body
    for text in texts:
        again = bodies.encode(bodies.decode(type(body), "key", text.encode()), WRITE_ID)
        assert json.loads(again)["body"] == json.loads(text)["body"], ADVICE


@pytest.mark.parametrize("body", BODIES, ids=lambda body: type(body).__name__)
def test_unknown_fields_are_kept_at_every_depth(body: bodies.Body) -> None:
    later = with_new_fields(bodies.encode(body, WRITE_ID))
    read = bodies.decode(type(body), "key", later)
    assert read == body
    assert json.loads(bodies.encode(bodies.copy(read), WRITE_ID))["body"] == json.loads(later)["body"]


def test_every_stored_rate_limit_is_read_with_the_time_of_each_call() -> None:
    def slots(body: bodies.NameBody) -> list[object]:
        return [(each.slot, each.max_leaders, each.stamp, each.ended) for each in body.holders]

    for text in stored()["rate limit"]:
        read = bodies.decode(bodies.NameBody, "key", text.encode())
        assert slots(read) == slots(rate_limit())
        assert bodies.encode(read, WRITE_ID).decode() == text, ADVICE


def test_stored_event_is_read() -> None:
    (line,) = json.loads(stored()["NameBody"][-1])["body"]["events"]
    assert bodies.StoredEvent.parse(line) == EVENT
