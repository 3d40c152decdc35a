"""An argument or a step's result comes back equal to what went in, or is refused."""

from __future__ import annotations

import collections
import itertools
import json
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import datetime, timezone
from http import HTTPStatus
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import tenure
from tenure.core.backend import OutboxRow
from tenure.jobs import Run
from tenure.jobs.model.records import RESULT_MAX_BYTES
from tenure.jobs.model.values import DEPTH_MAX, pack, unpack
from tenure.jobs.storage import JobStorage
from tenure.jobs.submission import ARGUMENTS_MAX_BYTES, new_run
from tenure.jobs.transactions import deferred, outbox
from tests.contract.support_backend import plain
from tests.jobs.model.support import Access, Order, Outcome, Pair, Text, local_enum, retried
from tests.jobs.support_jobs import QUICK
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_servers import Redis

pytestmark = [pytest.mark.quick, pytest.mark.shows("V22")]


class Count(int):
    pass


class Items(list[Any]):
    pass


class Form(dict[str, Any]):
    """Shows only the last value of each key, like Django's ``QueryDict``."""

    def items(self) -> Any:
        return [(key, values[-1]) for key, values in super().items()]


class Nanoseconds(datetime):
    """Like the ``Timestamp`` of pandas."""

    def isoformat(self, sep: str = "T", timespec: str = "auto") -> str:
        return "2027-01-01T00:00:00.000000001"


TEXTS = st.sampled_from(["", "$", "$0", "$$1", "$tenure", "tuples", "enums", "17", "\ud800"]) | st.text(max_size=4)
MEMBERS = st.sampled_from([Outcome.PAID, Order.Status.OPEN, Access.READ | Access.WRITE, HTTPStatus.OK])
KEYS = TEXTS | MEMBERS | TEXTS.map(Text)
SCALARS = st.one_of(
    KEYS,
    st.none(),
    st.booleans(),
    st.integers(),
    st.integers().map(Count),
    st.floats(allow_nan=False, allow_infinity=False),
    st.uuids(),
    st.decimals(allow_nan=False, places=2),
    st.dates(),
    st.datetimes(timezones=st.sampled_from([None, timezone.utc])),
)
OTHER_KEYS = st.sampled_from([17, 1.5, True, None, Count(1), (1, 2)])
OTHER_SCALARS = st.sampled_from([b"", {1}, float("inf"), local_enum(str), Form(a=[1, 2]), "\ud83d\ude00"])


def nested(scalars: st.SearchStrategy[Any], keys: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    def containers(items: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
        lists, dicts = st.lists(items, max_size=3), st.dictionaries(keys, items, max_size=3)
        return st.one_of(
            *(lists.map(kind) for kind in (list, tuple, Items)),
            st.builds(Pair, items, items),
            *(dicts.map(kind) for kind in (dict, collections.OrderedDict)),
            dicts.map(lambda entries: collections.defaultdict(list, entries)),
        )

    return st.recursive(scalars, containers, max_leaves=8)


STORABLE = nested(SCALARS, KEYS)
ANY = nested(SCALARS | OTHER_SCALARS, KEYS | OTHER_KEYS)
SUPPRESSED = [HealthCheck.too_slow, HealthCheck.function_scoped_fixture]
IDS = itertools.count()
SERVERS: dict[str, Any] = {"postgresql": DurablePostgres, "redis": Redis}


def members_in(value: object) -> Iterator[object]:
    """Yield the enum members, because one of strings or numbers is also equal to its plain value."""
    if isinstance(value, (list, tuple, dict)):
        for each in value.items() if isinstance(value, dict) else value:
            yield from members_in(each)
    elif hasattr(value, "_name_"):
        yield value


def check_equal(got: object, value: object) -> None:
    assert got == value
    assert list(map(id, members_in(got))) == list(map(id, members_in(value)))


@pytest.fixture(
    params=["local", "plain", "memory", *(pytest.param(each, marks=pytest.mark.full) for each in ("sqlite", *SERVERS))]
)
def coordinator(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tenure.Coordinator]:
    targets = {"local": "local", "memory": f"memory://{uuid4().hex}", "sqlite": f"sqlite:///{tmp_path}/leases.db"}
    with ExitStack() as stack:
        if request.param in SERVERS:
            url = stack.enter_context(SERVERS[request.param]().running()).url
            targets[request.param] = f"{url}?grace=0&durability=memory" if request.param == "redis" else url
        yield stack.enter_context(plain() if request.param == "plain" else tenure.connect(targets[request.param]))


@pytest.fixture
def database(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(tmp_path / "shop.db", check_same_thread=False)) as connection:
        connection.execute("PRAGMA synchronous = OFF")
        yield connection


@settings(max_examples=30, suppress_health_check=SUPPRESSED)
@given(case=st.tuples(STORABLE, st.just(True)) | st.tuples(ANY, st.just(False)), transactional=st.booleans())
def test_value_comes_back_equal_or_is_refused(
    coordinator: tenure.Coordinator, database: sqlite3.Connection, case: tuple[object, bool], transactional: bool
) -> None:
    value, must_be_stored = case
    options: dict[str, Any] = {"connection": database} if transactional else {"at_least_once": True}
    arguments: list[object] = []
    results: list[object] = []

    @tenure.job(coordinator, "job", **QUICK)
    def job(run: Run, *args: object) -> None:
        arguments.extend(args)
        result = run.step("echo", lambda key: value, **options)
        results.append(result if result == value else "a different value")
        if run.attempt == 1:
            raise OSError

    id = next(IDS)
    try:
        job.submit(id, value)
    except tenure.UsageError:
        assert not must_be_stored
        state = job.run(id)
        state = job.run(id) if state.state == "waiting" else state
        assert (state.state, "could not be stored" in str(state.error)) == ("failed", True)
        assert [each is value for each in results] in ([], [True])
    else:
        assert [job.run(id).state for _ in range(2)] == ["waiting", "done"]
        check_equal([*arguments, *results], [value] * 4)


@settings(max_examples=100, suppress_health_check=SUPPRESSED)
@given(value=STORABLE)
def test_value_comes_back_equal_from_the_outbox(tenure_local: tenure.Coordinator, value: object) -> None:
    text = deferred.as_text(new_run(JobStorage(tenure_local), "job", "a", (value,), None))
    run = outbox._run_of(OutboxRow(id=1, job="job", value=text.encode(), written=0.0, epoch=""))
    assert run is not None
    check_equal(unpack(run.args), [value])
    # A column of a JSON type may reorder the keys.
    assert unpack(json.loads(json.dumps(run.args, sort_keys=True))) == [value]


def test_error_about_any_other_key_does_not_suggest_a_number(tenure_local: tenure.Coordinator) -> None:
    job = tenure.job(tenure_local, "job")(lambda run, sales: None)
    with pytest.raises(tenure.UsageError, match=r"a key of the type tuple, so use str\(key\)"):
        job.submit("a", {(2027, 1): 30})


@pytest.mark.parametrize("key", [17, 1.5, True, None])
def test_submit_refuses_a_key_that_would_become_a_string(tenure_local: tenure.Coordinator, key: object) -> None:
    job = tenure.job(tenure_local, "job")(lambda run, discounts: None)
    refused = f"the key {key} would come back as a string.*str\\(key\\)"
    with pytest.raises(tenure.UsageError, match=refused):
        job.submit("a", [{key: 30}])
    with pytest.raises(tenure.UsageError, match=refused):
        job.submit_many([("a", collections.Counter([key]))])
    with pytest.raises(tenure.UsageError, match=refused):
        tenure_local.jobs.submit("job", "a", {key: 30})
    assert not list(tenure_local.jobs.runs("job"))


@pytest.mark.parametrize("key_ttl", [0, 3600])
@pytest.mark.parametrize("key", [17, "17"])
def test_result_with_a_number_as_its_key_never_gives_a_wrong_answer(
    tenure_local: tenure.Coordinator, key: object, key_ttl: float
) -> None:
    seen = []

    @tenure.job(tenure_local, "job", **QUICK)
    def job(run: Run) -> None:
        # The key has the wrong type on purpose in some cases, which mypy reports.
        seen.append(run.step("discounts", lambda _: {17: 30}, key_ttl=key_ttl).get(key, 0))  # type: ignore[call-overload]

    for _ in range(2):
        state = job.run("a")
        assert (state.state, "keys that are not strings" in str(state.error), seen) == ("failed", True, [])
        tenure_local.jobs.retry("job", "a")


def test_result_with_a_number_as_its_key_can_be_ignored(tenure_local: tenure.Coordinator) -> None:
    assert retried(tenure_local, {17: 30}, lambda result: None)[0].state == "done"


def test_result_that_was_never_storable_keeps_its_keys_in_the_first_attempt(tenure_local: tenure.Coordinator) -> None:
    assert retried(tenure_local, {17: b"pdf"}, lambda result: result[17])[1] == [b"pdf"]


@pytest.mark.parametrize("value", [Form(a=[1, 2]), Nanoseconds(2027, 1, 1), "\ud83d\ude00"], ids=["form", "ns", "text"])
def test_value_that_would_change_is_refused(value: object) -> None:
    with pytest.raises(tenure.UsageError, match="cannot be stored"):
        pack(value, "the value", 1000)


@pytest.mark.parametrize("limit", [RESULT_MAX_BYTES, ARGUMENTS_MAX_BYTES])
def test_tuples_fit_wherever_lists_do(limit: int) -> None:
    most = ((),) * ((limit - 1) // 3)
    stored = pack(most, "the value", limit)
    assert unpack(stored) == most
    assert len(json.dumps(stored, separators=(",", ":"))) < limit * 1.1
    deepest: tuple[object, ...] = ()
    for _ in range(DEPTH_MAX - 1):
        deepest = (deepest,)
    assert unpack(pack(deepest, "the value", limit)) == deepest


def test_only_a_run_with_a_tuple_has_the_new_format(tenure_local: tenure.Coordinator) -> None:
    job = tenure.job(tenure_local, "job")(lambda run, *args: None)
    job.submit("none")
    job.submit("plain", 1, [2], Outcome.PAID, {"$tenure": ["tuples", "1"]})
    job.submit_many([("entry", 1, 2), ("tuple", (1, 2))])
    tenure_local.jobs.submit("job", "by name", 1, 2)
    runs = [json.loads(record.value) for _, record in tenure_local.records.list("job/run/job/")]
    assert {run["id"]: run["format"] for run in runs} == {"none": 6, "plain": 6, "entry": 6, "by name": 6, "tuple": 7}
    assert tenure_local.jobs.run("job", "tuple").args == ((1, 2),)
