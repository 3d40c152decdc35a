"""Discovery keeps its last answer, whatever the application's function does."""

from __future__ import annotations

import asyncio
import threading

import pytest

from tenure.cluster.net import discovery
from tenure.cluster.net.discovery import CALLS_MAX, Discovery
from tenure.cluster.platform.env import RealEnv
from tests.cluster.net.support import run

pytestmark = pytest.mark.quick

FOUND = ["10.0.0.1:7101", "10.0.0.2:7101"]


@pytest.mark.parametrize(
    ("answer", "problem"), [([], "returned no address"), (None, "must give a string"), (["shop"], "has no port")]
)
def test_last_answer_outlasts_an_unusable_one(answer: object, problem: str) -> None:
    async def work(env: RealEnv) -> None:
        source = Discovery([answer, FOUND].pop, None)
        for _ in range(2):
            await source.refresh(env)
            assert source.addresses == FOUND
        assert problem in source.problem

    run(work)


@pytest.mark.parametrize(("hanging", "expected"), [(CALLS_MAX - 1, FOUND), (CALLS_MAX, [])])
def test_function_is_called_again_unless_too_many_calls_hang(
    hanging: int, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    hangs, over = [False, *[True] * hanging], threading.Event()

    def function() -> list[str]:
        if hangs.pop():
            over.wait()
        return FOUND

    async def work(env: RealEnv) -> None:
        source = Discovery(function, None)
        with monkeypatch.context() as patch:
            patch.setattr(discovery, "CALL_TIMEOUT_S", 0.05)
            for _ in range(hanging):
                await source.refresh(env)
                assert "has not returned" in source.problem
        await source.refresh(env)
        assert source.addresses == expected
        over.set()
        await asyncio.gather(*source._calls)

    try:
        run(work)
    finally:
        over.set()


def test_addresses_of_the_other_ip_version_are_ignored() -> None:
    async def work(env: RealEnv) -> None:
        source = Discovery(lambda: [*FOUND, "[2001:db8::1]:7101"], None, "0.0.0.0")
        await source.refresh(env)
        assert (source.addresses, source.problem) == (FOUND, "")

    run(work)
