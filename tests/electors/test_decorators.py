"""Tests for ``leader_only``: lease names, contention, outages and running without a lease."""

from __future__ import annotations

import enum
import functools
import threading
from typing import Any

import pytest

import tenure
import tenure.electors
import tenure.errors
from tenure import ActionFailed, Elected, LeaderElector, NotLeaderError, Skipped, Unavailable, UsageError, leader_only
from tenure.core.values import Outcome
from tenure.electors import RanWithoutLease
from tenure.runtime.errors import CoordinationError
from tests.electors.stub_coordinator import StubCoordinator, lost_run
from tests.electors.support_decorated import CLOSED, OUTAGES, REFUSALS, Form, failing, outage, seen
from tests.support import eventually

pytestmark = pytest.mark.quick

FORMS = ["blocking", "asyncio"]


@pytest.fixture
def coordinator() -> Any:
    return StubCoordinator()


@pytest.fixture(params=FORMS)
def form(request: pytest.FixtureRequest, coordinator: Any) -> Form:
    return Form(request.param, coordinator)


@pytest.mark.shows("rule 1")
def test_call_acquires_and_releases_templated_name(form: Form, coordinator: Any) -> None:
    def report(region: str, *, times: int = 1) -> Any:
        lease = tenure.current_lease()
        assert lease is not None
        assert not tenure.electors.runs_unled()
        return lease.name, region * times

    call = form.decorated(report, "report-{region}-{times}")
    assert call("eu") == ("report-eu-1", "eu")
    assert call(region="us", times=2) == ("report-us-2", "usus")
    assert coordinator.outcomes == {1: Outcome.COMPLETED, 2: Outcome.COMPLETED}


def test_elector_factory_is_called_lazily(form: Form) -> None:
    """A factory lets each forked worker create its own elector. Invalid names are still rejected at decoration."""
    elector, made = form.elector, []

    def make() -> Any:
        made.append(elector)
        return elector

    form.elector = make
    call = form.decorated(lambda: tenure.assert_leader().name)
    assert not made
    assert call() == "job"
    assert made
    with pytest.raises(UsageError, match="name"):
        form.decorated(lambda: None, "")


@pytest.mark.shows("rule 2")
def test_contention_skips_in_every_failure_mode(form: Form, coordinator: Any) -> None:
    coordinator.grant(_Lease, "job", {"node_id": "the-holder"})
    calls: list[int] = []
    for mode in ("raise", "skip", "run_anyway"):
        assert form.decorated(lambda: calls.append(1), failure_mode=mode)() is None
        skipped = form.decorated(lambda: calls.append(1), failure_mode=mode, result=True)()
        assert skipped == Skipped("held", "the-holder")
    assert calls == []


class _Lease:
    def __init__(self, owner: object, name: str, token: int, node_id: str) -> None:
        self.node_id = node_id


@pytest.mark.shows("rule 3")
def test_result_true_returns_result_objects(form: Form, coordinator: Any) -> None:
    error = ValueError("mine")
    assert form.decorated(lambda: 5, result=True)() == Elected(5, "fake", 1)
    assert form.decorated(lambda: failing(error), result=True)() == ActionFailed(error, 2)
    coordinator.grant_lost_leases = True
    assert form.decorated(lambda: 5, result=True)() == lost_run(None, None, 3)
    coordinator.grant_lost_leases = False
    with pytest.raises(ValueError, match="mine") as caught:
        form.decorated(lambda: failing(error))()
    assert caught.value is error


@pytest.mark.parametrize("error", OUTAGES)
@pytest.mark.shows("rule 6")
def test_outage_raises_unless_failure_mode_is_skip(form: Form, coordinator: Any, error: Exception) -> None:
    outage(coordinator, error)
    calls: list[int] = []
    for result in (False, True):
        with pytest.raises(type(error)) as caught:
            form.decorated(lambda: calls.append(1), result=result)()
        assert caught.value is error
        skip = form.decorated(lambda: calls.append(1), failure_mode="skip", result=result)
        assert skip() == (Skipped("unavailable") if result else None)
    assert calls == []


@pytest.mark.parametrize("error", OUTAGES)
def test_run_anyway_is_marked_as_running_without_lease(
    form: Form, coordinator: Any, error: CoordinationError, caplog: pytest.LogCaptureFixture
) -> None:
    outage(coordinator, error)

    def work(name: str) -> Any:
        assert seen() == (None, True)
        assert (tenure.current_lease(name), tenure.electors.runs_unled(name), tenure.electors.runs_unled("other")) == (
            None,
            True,
            False,
        )
        for wanted in (None, name):
            with pytest.raises(NotLeaderError, match="without a lease on 'job'"):
                tenure.assert_leader(wanted)
        return "done"

    assert form.decorated(work, failure_mode="run_anyway")("job") == "done"
    result = form.decorated(work, failure_mode="run_anyway", result=True)("job")
    assert result == RanWithoutLease("done", None, error)
    assert not isinstance(result, Elected)
    assert [record.getMessage().split()[0] for record in caplog.records if record.name.startswith("tenure")] == [
        "run.without_lease"
    ] * 2
    assert seen() == (None, False)


@pytest.mark.parametrize("error", CLOSED)
def test_run_anyway_does_not_run_after_coordinator_is_closed(
    form: Form, coordinator: Any, error: CoordinationError
) -> None:
    outage(coordinator, error)
    calls: list[int] = []
    with pytest.raises(type(error)) as caught:
        form.decorated(lambda: calls.append(1), failure_mode="run_anyway")()
    assert caught.value is error
    assert calls == []


@pytest.mark.parametrize("error", REFUSALS)
def test_run_anyway_does_not_run_when_backend_refuses(form: Form, coordinator: Any, error: CoordinationError) -> None:
    """A refusal is not an outage. After a restore, for example, it means that earlier holders may still be running."""
    outage(coordinator, error)
    calls: list[int] = []
    with pytest.raises(type(error)) as caught:
        form.decorated(lambda: calls.append(1), failure_mode="run_anyway")()
    assert caught.value is error
    assert form.decorated(lambda: calls.append(1), failure_mode="skip", result=True)() == Skipped("unavailable")
    assert calls == []


def test_run_anyway_waiter_does_not_run_when_coordinator_closes() -> None:
    calls: list[int] = []
    endings: list[CoordinationError] = []
    with tenure.local() as coordinator:
        call = leader_only(LeaderElector(coordinator), "job", failure_mode="run_anyway")(lambda: calls.append(1))

        def wait() -> None:
            try:
                call()
            except CoordinationError as error:
                endings.append(error)

        assert coordinator.acquire("job", lease_time=60) is not None
        thread = threading.Thread(target=wait)
        thread.start()
        eventually(lambda: coordinator.state("job").waiters == 1, 5.0)
        coordinator.close(limit=0)
        thread.join()
    assert (calls, len(endings)) == ([], 1)


def test_nested_run_without_lease_does_not_see_outer_lease(coordinator: Any) -> None:
    elector = LeaderElector(coordinator)
    inner = leader_only(elector, "inner", failure_mode="run_anyway")(seen)

    def outer() -> None:
        lease = tenure.current_lease()
        outage(coordinator, OUTAGES[0])
        assert inner() == (None, True)
        assert seen() == (lease, False)

    elector.run_if_leader("outer", outer)


def test_exception_in_run_without_lease_is_not_chained_to_outage(form: Form, coordinator: Any) -> None:
    outage(coordinator, OUTAGES[0])
    error = ValueError("mine")
    with pytest.raises(ValueError, match="mine") as caught:
        form.decorated(lambda: failing(error), failure_mode="run_anyway")()
    assert caught.value is error
    assert error.__context__ is None
    result = form.decorated(lambda: failing(error), failure_mode="run_anyway", result=True)()
    assert result == RanWithoutLease(None, error, OUTAGES[0])
    assert seen() == (None, False)


@pytest.mark.parametrize("mode", ["skip", "run_anyway"])
def test_unavailable_raised_by_function_propagates_without_rerun(form: Form, mode: str) -> None:
    calls: list[int] = []

    def work() -> None:
        calls.append(1)
        raise OUTAGES[0]

    with pytest.raises(Unavailable):
        form.decorated(work, failure_mode=mode)()
    assert calls == [1]


@pytest.mark.parametrize("mode", ["raise", "skip", "run_anyway"])
@pytest.mark.shows("rule 6")
def test_other_errors_are_raised_in_every_failure_mode(form: Form, coordinator: Any, mode: str) -> None:
    calls: list[int] = []
    for error in (tenure.errors.AuthenticationError("no"), tenure.errors.ProtocolError("no"), UsageError("no")):
        outage(coordinator, error)
        with pytest.raises(type(error)):
            form.decorated(lambda: calls.append(1), failure_mode=mode)()
    outage(coordinator, OUTAGES[0])
    bad_names: list[Any] = ["a b", "", "ä", None, 7]
    for bad in bad_names:
        with pytest.raises(UsageError, match="name"):
            form.decorated(lambda: calls.append(1), functools.partial(lambda bad: bad, bad), failure_mode=mode)()
    with pytest.raises(LookupError):
        form.decorated(lambda: calls.append(1), lambda: failing(LookupError()), failure_mode=mode)()
    assert calls == []


class Region(str, enum.Enum):
    EU = "eu"


class Level(enum.IntEnum):
    HIGH = 3


class Evil:
    secret = "leaked"

    def __format__(self, spec: str) -> str:
        raise AssertionError("evaluated")

    __str__ = __repr__ = lambda self: self.__format__("")


def test_name_template_accepts_only_strings_integers_and_their_enums(form: Form, coordinator: Any) -> None:
    def work(a: object, /, b: object = 2, *, c: object = "z") -> Any:
        lease = tenure.current_lease()
        return lease and lease.name

    call = form.decorated(work, "n-{a}/{c}:{b}")
    assert call("x") == "n-x/z:2"
    assert call(Region.EU, c=Level.HIGH, b=-1) == "n-eu/3:-1"
    wrong: list[Any] = [None, True, 1.5, b"x", ["x"], Evil()]
    for value in wrong:
        with pytest.raises(UsageError, match="the argument a must be a string or an integer"):
            call(value)
    with pytest.raises(UsageError, match="not a valid name"):
        call("a b")
    for args in ((), ("x", 1, 2)):
        with pytest.raises(TypeError):
            call(*args)
    assert len(coordinator.acquired) == 2


@pytest.mark.parametrize(
    "name",
    ["", "a b", "-{a}", "{a.secret}", "{a[0]}", "{a!r}", "{a:>9}", "{0}", "{}", "{b}", "{args}", "{kwargs}", "{a", "a}",
     "x{{a}}", "x" * 256, None, 7],
)  # fmt: skip
@pytest.mark.shows("B6")
def test_invalid_name_template_is_rejected_at_decoration(form: Form, name: Any) -> None:
    def work(a: object, *args: object, **kwargs: object) -> None: ...

    with pytest.raises(UsageError, match="name"):
        form.decorated(work, name)


def test_name_function_receives_call_arguments(form: Form) -> None:
    def work(day: object, **rest: object) -> Any:
        lease = tenure.current_lease()
        return lease and lease.name

    call = form.decorated(work, lambda day, **rest: f"day-{day['n']}-{rest['x']}")
    assert call({"n": 4}, x=5) == "day-4-5"

    async def naming() -> str:
        return "job"

    with pytest.raises(UsageError, match="coroutine function"):
        form.decorated(work, naming)


def same(n: object) -> object:
    return n


@pytest.mark.shows("F6")
def test_tenant_elector_prefixes_name(coordinator: Any) -> None:
    elector = LeaderElector(coordinator).for_tenant("acme")
    lease: Any = leader_only(elector, "job")(tenure.current_lease)()
    assert lease.name == "tenant:acme:job"
    with pytest.raises(UsageError, match="':'"):
        leader_only(elector, "a:b")(seen)
    with pytest.raises(UsageError, match="':'"):
        leader_only(elector, "job-{n}")(same)("a:b")
