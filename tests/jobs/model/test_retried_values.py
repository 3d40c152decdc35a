"""A retry takes the same branch on an argument or a step's result as the first attempt, or it fails visibly."""

from __future__ import annotations

import enum
import http
import importlib
import logging
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import tenure
import tenure.aio
from tenure.jobs import Run
from tenure.jobs.model.class_names import home_of
from tenure.jobs.model.placeholder import Absence, MissingResult
from tenure.jobs.model.values import pack, unpack
from tenure.testing import JobDriver
from tests.jobs.model.support import (
    Access,
    Order,
    Outcome,
    Pair,
    Payment,
    Text,
    branch,
    local_enum,
    local_object,
    retried,
)
from tests.jobs.support_jobs import QUICK

pytestmark = [pytest.mark.quick, pytest.mark.shows("U13")]

Priority = enum.IntEnum("Priority", "LOW HIGH")
Bits = enum.IntFlag("Bits", "ONE TWO")
SHOP = "import enum\nOutcome = enum.Enum('Outcome', 'PAID DECLINED')"


class Corner(tuple[int, int], enum.Enum):
    ORIGIN = (0, 0)


def load(monkeypatch: pytest.MonkeyPatch, name: str, source: str = SHOP, file: str = "/app/shop.py") -> Any:
    module = ModuleType(name)
    module.__file__ = file
    monkeypatch.setitem(sys.modules, name, module)
    exec(source, vars(module))
    return module


def through_storage(value: object) -> Any:
    return unpack(pack(value, "the value", 1000))


def test_enum_is_the_same_member_in_every_attempt(tenure_local: tenure.Coordinator) -> None:
    state, seen = retried(tenure_local, Outcome.PAID, lambda result: result is Outcome.PAID)
    assert (state.state, seen, state.steps[0].result) == ("done", [True, True], Outcome.PAID)


def test_enum_is_an_argument(tenure_local: tenure.Coordinator) -> None:
    seen = []
    tenure.job(tenure_local, "job")(lambda run, outcome: seen.append(outcome)).run("a", Outcome.PAID)
    assert seen == [Outcome.PAID]


@pytest.mark.parametrize(
    "member",
    [Priority.HIGH, Order.Status.OPEN, Corner.ORIGIN, Access.READ | Access.DELETE, Access(0), Bits(9), ~Bits.ONE],
    ids=repr,
)
def test_every_kind_of_enum_keeps_its_identity(member: enum.Enum) -> None:
    assert through_storage(member) is member


def test_django_choices_keep_their_identity(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("django")
    shop = load(monkeypatch, "shop", "from django.db import models\nclass Size(models.TextChoices): S = 's', 'Small'")
    assert through_storage(shop.Size.S) is shop.Size.S


def test_enums_in_containers_and_keys() -> None:
    value = {Outcome.PAID: [{"a": Priority.LOW}], Order.Status.OPEN: 1, "$tenure": 2}
    assert repr(through_storage(value)) == repr(value)


def test_other_keys_are_refused_beside_an_enum_too() -> None:
    with pytest.raises(tenure.UsageError, match="the key 1 would come back as a string"):
        through_storage({Outcome.PAID: 0, 1: 0})


@pytest.mark.parametrize(
    "source",
    [SHOP.replace("PAID", "SETTLED"), SHOP.replace("Outcome", "Result"), "class Outcome: PAID = 1"],
    ids=["member", "class", "no enum"],
)
def test_renamed_enum_fails_the_run(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    paid = load(monkeypatch, "shop").Outcome.PAID
    state, seen = retried(tenure_local, paid, between=lambda: load(monkeypatch, "shop", source))
    assert (state.state, seen, "shop:Outcome.PAID" in str(state.error)) == ("failed", [paid], True)


def test_run_with_an_unknown_argument_waits_for_the_right_code(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []
    job = tenure.job(tenure_local, "job", **QUICK)(lambda run, outcome=None: seen.append(outcome))
    job.submit("a", load(monkeypatch, "shop").Outcome.PAID)
    load(monkeypatch, "shop", "")
    assert job.run("a").state == "waiting"
    shop = load(monkeypatch, "shop")
    assert (job.run("a").state, seen) == ("done", [shop.Outcome.PAID])


def test_aliases_keep_a_renamed_enum_readable(monkeypatch: pytest.MonkeyPatch) -> None:
    stored = pack(load(monkeypatch, "shop").Outcome.PAID, "the value", 1000)
    shop = load(monkeypatch, "shop", "import enum\nOutcome = Result = enum.Enum('Result', {'SETTLED': 7, 'PAID': 7})")
    assert unpack(stored) is shop.Result.SETTLED


def test_renumbered_flags_keep_their_meaning(monkeypatch: pytest.MonkeyPatch) -> None:
    stored = pack(load(monkeypatch, "shop", "import enum\nF = enum.Flag('F', 'A B')").F(3), "the value", 1000)
    flags = load(monkeypatch, "shop", "import enum\nF = enum.Flag('F', 'NEW A B')").F
    assert unpack(stored) is flags.A | flags.B


@pytest.mark.parametrize(("writer", "reader"), [("shop", "__main__"), ("__main__", "shop"), ("__mp_main__", "shop")])
def test_script_and_its_imported_form_share_enums(monkeypatch: pytest.MonkeyPatch, writer: str, reader: str) -> None:
    with monkeypatch.context() as other_process:
        module = load(other_process, writer)
        if writer == "__mp_main__":
            other_process.setitem(sys.modules, "__main__", module)
        stored = pack(module.Outcome.PAID, "the value", 1000)
    paid = load(monkeypatch, reader).Outcome.PAID
    assert unpack(stored) is paid


def test_script_that_is_also_imported_is_not_guessed(monkeypatch: pytest.MonkeyPatch) -> None:
    stored = pack(load(monkeypatch, "shop").Outcome.PAID, "the value", 1000)
    load(monkeypatch, "__main__")
    with pytest.raises(LookupError, match="defined twice"):
        unpack(stored)


def test_decoding_imports_nothing(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    stored = pack(load(monkeypatch, "shop").Outcome.PAID, "the value", 1000)
    load(monkeypatch, "shop", "def __getattr__(name): raise SystemError('a lazy import')")
    with pytest.raises(LookupError):
        unpack(stored)
    (tmp_path / "shop.py").write_text(SHOP)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "shop")
    with pytest.raises(LookupError):
        unpack(stored)


@pytest.mark.shows("V22")
@pytest.mark.parametrize("member", [local_enum(), local_enum(str)], ids=["plain", "str"])
def test_local_enum_is_refused_as_an_argument(member: enum.Enum) -> None:
    for value in (member, {member: 1}):
        with pytest.raises(tenure.UsageError, match="top level of a module"):
            through_storage(value)


def test_local_enum_as_a_result_fails_only_a_retry(tenure_local: tenure.Coordinator) -> None:
    state, seen = retried(tenure_local, paid := local_enum())
    assert (state.state, seen, "--step charge --done --result" in str(state.error)) == ("failed", [paid], True)


def test_local_enum_is_fetched_again_with_its_key(tenure_local: tenure.Coordinator) -> None:
    state, seen = retried(tenure_local, paid := local_enum(), key_ttl=100)
    assert (state.state, seen) == ("done", [paid, paid])


@pytest.mark.parametrize(("result", "kind"), [(Pair(1, 2), tuple), (Text("a"), str)], ids=["tuple", "str"])
def test_subclass_of_a_json_type_is_that_type_in_every_attempt(
    tenure_local: tenure.Coordinator, result: object, kind: type
) -> None:
    assert retried(tenure_local, result, type)[1] == [kind, kind]


@pytest.mark.parametrize(
    "result", [Payment("declined"), {"status": "paid", "body": b""}, (b"", b"")], ids=["class", "mapping", "sequence"]
)
def test_match_on_a_missing_result_fails_the_run(tenure_local: tenure.Coordinator, result: object) -> None:
    state, seen = retried(tenure_local, result, branch)
    assert (state.state, seen, "could not be stored" in str(state.error)) == ("failed", [branch(result)], True)


def test_isinstance_on_a_missing_result_gives_the_first_answer(tenure_local: tenure.Coordinator) -> None:
    state, seen = retried(tenure_local, Payment("a"), lambda got: (isinstance(got, Payment), isinstance(got, dict)))
    assert (state.state, seen, state.steps[0].result) == ("done", [(True, False)] * 2, None)


def test_isinstance_fails_the_run_if_the_class_is_unknown(tenure_local: tenure.Coordinator) -> None:
    result = local_object()
    state, seen = retried(tenure_local, result, lambda got: isinstance(got, type(result)))
    assert (state.state, seen) == ("failed", [True])


def test_transactional_step_remembers_the_class_too(tenure_local: tenure.Coordinator, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db", check_same_thread=False)) as db:
        _, seen = retried(tenure_local, Payment("a"), lambda got: isinstance(got, Payment), connection=db)
    assert seen == [True, True]


def test_missing_result_of_an_earlier_format_is_refused() -> None:
    with pytest.raises(tenure.NonRetryableError, match="could not be stored"):
        MissingResult.permanent(Absence("charge", {}, "", lambda error: error))


@pytest.mark.parametrize("result", [Payment("a"), {"body": b""}], ids=["object", "mapping"])
def test_missing_result_can_be_passed_to_a_logger(tenure_local: tenure.Coordinator, result: object) -> None:
    logger = logging.Logger("shop")
    logger.addHandler(logging.NullHandler())
    assert retried(tenure_local, result, lambda got: logger.info("charged %s", got))[0].state == "done"


@pytest.mark.parametrize("result", [local_object(), [b""]], ids=["unknown class", "list"])
def test_missing_result_can_be_returned_by_a_step_and_by_the_job(
    tenure_local: tenure.Coordinator, result: object
) -> None:
    @tenure.job(tenure_local, "job", **QUICK)
    def job(run: Run) -> object:
        results = [run.step("charge", lambda key: result)]
        if run.attempt == 1:
            raise OSError
        return run.step("pass on", lambda key: results[0])

    assert [job.run("a").state for _ in range(2)] == ["waiting", "done"]


def test_missing_result_can_be_returned_by_an_asyncio_job(tenure_local: tenure.Coordinator) -> None:
    async def charge(key: str) -> object:
        return local_object()

    @tenure.aio.job(tenure_local.aio, "job", **QUICK)
    async def job(run: tenure.jobs.AsyncRun) -> object:
        result = await run.step("charge", charge)
        if run.attempt == 1:
            raise tenure.NotDone
        return result

    with JobDriver(job) as driver:
        assert driver.run("a").state == "done"


def test_arguments_of_a_run_can_be_submitted_again_without_the_class(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = tenure.job(tenure_local, "job")(lambda run, outcomes: None)
    paid = load(monkeypatch, "shop").Outcome.PAID
    job.submit("a", {paid: paid})
    with monkeypatch.context() as operator:
        operator.delitem(sys.modules, "shop")
        args = tenure_local.jobs.run("job", "a").args
        assert args == ({"shop:Outcome.PAID": "shop:Outcome.PAID"},)
        tenure_local.jobs.submit("job", "b", *args)
    assert tenure_local.jobs.run("job", "b").args == ({paid: paid},)


@pytest.fixture
def gateway(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Any]:
    """An installed module, which ``new_worker`` unloads."""
    (tmp_path / "gateway.py").write_text(f"{SHOP}\nclass Response(Exception): pass")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("gateway")
    new_worker()


def new_worker() -> None:
    sys.modules.pop("gateway", None)


def test_attempt_fails_until_the_enum_of_a_result_is_imported(tenure_local: tenure.Coordinator, gateway: Any) -> None:
    shipped: list[str] = []

    @tenure.job(tenure_local, "job", **QUICK)
    def job(run: Run) -> None:
        outcome = run.step("charge", lambda key: gateway.Outcome.PAID)
        if run.attempt == 1:
            new_worker()
            raise OSError
        if outcome is importlib.import_module("gateway").Outcome.PAID:
            run.step("ship", shipped.append)

    job.run("a")
    state = job.run("a")
    assert (state.state, "gateway is not imported" in str(state.error)) == ("waiting", True)
    assert "gateway" not in sys.modules
    importlib.import_module("gateway")
    assert (job.run("a").state, len(shipped)) == ("done", 1)


def test_missing_result_of_an_unloaded_class_can_be_logged(tenure_local: tenure.Coordinator, gateway: Any) -> None:
    def use(got: object) -> tuple[bool, bool]:
        logging.LogRecord("shop", logging.INFO, "", 0, "%s", (got,), None)
        return isinstance(got, Exception), isinstance(got, importlib.import_module("gateway").Response)

    state, seen = retried(tenure_local, gateway.Response(), use, new_worker)
    assert (state.state, seen) == ("done", [(True, True)] * 2)


def test_script_in_a_package_finds_its_enums(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as submitter:
        stored = pack(load(submitter, "shop.worker").Outcome.PAID, "the value", 1000)
    paid = load(monkeypatch, "__main__", file="/app/shop/worker.py").Outcome.PAID
    assert unpack(stored) is paid
    load(monkeypatch, "__main__", file="/app/billing/worker.py")
    with pytest.raises(LookupError):
        unpack(stored)


@pytest.mark.parametrize(("value", "alias"), [("'paid'", ""), ("1", "E.PAID = E.SETTLED")])
def test_renamed_member_of_a_unique_enum(monkeypatch: pytest.MonkeyPatch, value: str, alias: str) -> None:
    source = f"import enum\n@enum.unique\nclass E(enum.Enum): PAID = {value}\n"
    stored = pack(load(monkeypatch, "shop", source).E.PAID, "the value", 1000)
    shop = load(monkeypatch, "shop", source.replace("PAID", "SETTLED") + alias)
    assert unpack(stored) is shop.E.SETTLED


def test_renamed_member_of_the_standard_library(monkeypatch: pytest.MonkeyPatch) -> None:
    source = "import enum\nclass HTTPStatus(enum.IntEnum): TOO_BIG = 413"
    with monkeypatch.context() as other_python:
        stored = pack(load(other_python, "http", source).HTTPStatus(413), "the value", 1000)
    assert unpack(stored) is http.HTTPStatus(413)


@pytest.mark.parametrize("base", ["int", "str"])
def test_automatic_numbers_do_not_identify_a_member(monkeypatch: pytest.MonkeyPatch, base: str) -> None:
    source = f"import enum\nclass E({base}, enum.Enum): PAID = enum.auto()"
    stored = pack(load(monkeypatch, "shop", source).E.PAID, "the value", 1000)
    load(monkeypatch, "shop", source.replace("PAID", "DECLINED"))
    with pytest.raises(LookupError):
        unpack(stored)


def test_repeated_member_takes_little_room() -> None:
    value = {str(id): Order.Status.OPEN for id in range(300)}
    assert repr(unpack(pack(value, "the value", 4096))) == repr(value)


def test_strings_are_not_mistaken_for_members() -> None:
    value = {Outcome.PAID: "$0", "$0": ["$", "$$1", Outcome.PAID]}
    assert through_storage(value) == value


def test_plain_data_is_not_mistaken_for_the_stored_form_of_a_member() -> None:
    lookalike = pack(Outcome.PAID, "the value", 1000)
    assert through_storage(lookalike) == lookalike


def test_one_base_does_not_answer_for_another(tenure_local: tenure.Coordinator, gateway: Any) -> None:
    gateway.Both = type("Both", (Payment, Order), {"__module__": "gateway"})
    state, seen = retried(tenure_local, gateway.Both("a"), lambda got: isinstance(got, Order), new_worker)
    assert (state.state, seen) == ("failed", [True])


MAIN = """
import enum
class Plan(str, enum.Enum):
    PRO = "pro"
seen = []
def bill(run, plan):
    seen.append((plan is Plan.PRO, run.step("plan", lambda key: Plan.PRO) is Plan.PRO))
    if run.attempt == 1:
        raise OSError
"""


@pytest.mark.shows("V22")
@pytest.mark.parametrize("submitter", ["main", "__main__"])
@pytest.mark.parametrize("worker", ["main", "__main__"])
def test_job_gets_its_own_copy_of_an_enum_that_is_defined_twice(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, submitter: str, worker: str
) -> None:
    """``uvicorn.run("main:app")`` imports the script that calls it."""
    copies = {name: load(monkeypatch, name, MAIN, "/app/main.py") for name in ("main", "__main__")}
    job = tenure.job(tenure_local, "job", **QUICK)(copies[worker].bill)
    job.submit("a", copies[submitter].Plan.PRO)
    assert [job.run("a", None).state for _ in range(2)] == ["waiting", "done"]
    assert copies[worker].seen == [(True, True)] * 2


@pytest.mark.shows("V22")
def test_result_of_the_other_copy_of_an_enum_is_not_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    imported, _ = (load(monkeypatch, name) for name in ("shop", "__main__"))
    assert unpack(pack(imported.Outcome.PAID, "the value", 1000, "tasks"), "tasks") is imported.Outcome.PAID
    with pytest.raises(tenure.UsageError, match="loaded only once"):
        pack(imported.Outcome.PAID, "the value", 1000, "__main__")


def test_wrapper_from_another_module_does_not_choose_a_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    bill = load(monkeypatch, "__main__", MAIN).bill
    assert [home_of(each) for each in (bill, partial(bill), lambda run: bill(run, 1))] == ["__main__", "__main__", ""]


@pytest.mark.shows("V22")
def test_name_and_value_that_now_belong_to_different_members(monkeypatch: pytest.MonkeyPatch) -> None:
    source = "import enum\nPlan = enum.Enum('Plan', {})"
    stored = pack(load(monkeypatch, "shop", source.format({"PRO": "pro"})).Plan.PRO, "the value", 1000)
    load(monkeypatch, "shop", source.format({"LEGACY": "pro", "PRO": "pro-2027"}))
    with pytest.raises(LookupError, match=r"'pro' now belongs to Plan\.LEGACY"):
        unpack(stored)
    edited = load(monkeypatch, "shop", source.format({"PRO": "professional"}))
    assert unpack(stored) is edited.Plan.PRO


@pytest.mark.shows("V22")
def test_job_of_a_factory_refuses_an_enum_that_is_defined_twice(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    imported, _ = (load(monkeypatch, name, MAIN, "/app/main.py") for name in ("main", "__main__"))
    job = tenure.job(tenure_local, "job")(lambda run, plan: None)
    with pytest.raises(tenure.UsageError, match="loaded only once"):
        job.submit("a", imported.Plan.PRO)
