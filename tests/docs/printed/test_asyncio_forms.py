"""Runs the usual forms of an asyncio leader under the faults of the printed programs, and through rollouts.

Cancellation differs between Python versions, so CI runs this module on each of them.
"""

from __future__ import annotations

import signal
import sys
from dataclasses import dataclass

import pytest

from tests.docs.printed.programs import Program
from tests.docs.printed.trial import Fault, Trial, check_rounds
from tests.docs.printed.world import CHECK_S, WORK_S, Process, World

EXIT_S = 14


@dataclass(frozen=True)
class Form(Program):
    """A function ``consume`` that no page prints in full."""

    text: str = ""
    work_s: float = WORK_S

    @property
    def kind(self) -> str:
        return "leader"

    def source(self, interval_s: float) -> str:
        return f"import asyncio\n{self.text}\nserve([consume], tenure, coordinator)"


# With a backlog, each message arrives at once. Before Python 3.12, ``wait_for`` then swallows a cancellation.
WAIT_FOR = """
def next_message():
    reply = asyncio.get_running_loop().create_future()
    reply.get_loop().call_soon(lambda: reply.done() or reply.set_result("message"))
    return reply

@tenure.aio.leader(coordinator, "consumer", timeout=60)
async def consume(stop):
    while not stop.is_set():
        WORK(await asyncio.wait_for(next_message(), 1))
        tenure.heartbeat()
"""
TO_THREAD = """
@tenure.aio.leader(coordinator, "consumer", timeout=60)
async def consume(stop):
    while not stop.is_set():
        await asyncio.to_thread(WORK)
        tenure.heartbeat()
"""
# Many consumers log every error and go on.
CATCH_ALL = """
import logging

def batch():
    WORK()
    tenure.heartbeat()

@tenure.aio.leader(coordinator, "consumer", timeout=60)
async def consume(stop):
    while not stop.is_set():
        try:
            {step}
        except Exception:
            logging.exception("The batch has failed")
"""
TASK_GROUP = """
async def work(stop):
    while not stop.is_set():
        await ASYNC_WORK()
        tenure.heartbeat()

@tenure.aio.leader(coordinator, "consumer", timeout=60)
async def consume(stop):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(work(stop))
        tasks.create_task(stop.wait(30))
"""
REPEATED_TASK_GROUP = """
async def work(stop):
    for _ in range(100):
        if stop.is_set():
            return
        await ASYNC_WORK()
        tenure.heartbeat()

@tenure.aio.leader(coordinator, "consumer", timeout=60, pause=1)
async def consume(stop):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(work(stop))
        tasks.create_task(stop.wait(30))
"""
NEEDS_TASK_GROUP = pytest.mark.skipif(sys.version_info < (3, 11), reason="TaskGroup is new in Python 3.11")
FORMS = [
    pytest.param(Form("wait_for", "WORK", text=WAIT_FOR), marks=pytest.mark.shows("Q1")),
    pytest.param(Form("to_thread", "WORK", text=TO_THREAD, work_s=3), marks=pytest.mark.shows("Q2")),
    pytest.param(
        Form("TaskGroup", "WORK", text=TASK_GROUP),
        marks=[pytest.mark.shows("Q4"), NEEDS_TASK_GROUP],
    ),
    pytest.param(
        Form("repeated-TaskGroup", "WORK", text=REPEATED_TASK_GROUP),
        marks=[pytest.mark.shows("Q4"), NEEDS_TASK_GROUP],
    ),
]

CATCH_ALL_FORMS = [
    Form(
        "in-the-task", "WORK", text=CATCH_ALL.format(step="await asyncio.to_thread(WORK); tenure.heartbeat()"), work_s=3
    ),
    Form("in-the-thread", "WORK", text=CATCH_ALL.format(step="await asyncio.to_thread(batch)"), work_s=3),
]


def rollout(trial: Trial) -> None:
    """Replace the leader three times, which is as many as the failures that raise an alarm."""
    world = trial.world

    def stop(process: Process) -> None:
        world.signal(process, signal.SIGTERM)
        assert world.run(EXIT_S, lambda: process.state == "exited"), "the process does not exit"

    current = trial.start()
    for _ in range(3):
        stop(current.process)
        world.add(trial.program.source(1))
        current = trial.next_round()
    world.run(2 * CHECK_S)
    assert not any(world.checks), "a false alarm"
    assert all(each.succeeded for each in world.rounds[:-1]), "a round was cut short"


@pytest.mark.parametrize(
    "fault",
    [
        rollout,
        Trial.one_raises,
        *(
            pytest.param(each, marks=pytest.mark.campaign)
            for each in (Trial.no_fault, Trial.freeze_in_work, Trial.kill, Trial.all_raise)
        ),
    ],
    ids=lambda fault: fault.__name__,
)
@pytest.mark.parametrize("form", FORMS, ids=lambda form: form.name)
def test_form(world: World, form: Form, fault: Fault) -> None:
    world.work_s = form.work_s
    fault(Trial(world, form, 1))
    check_rounds(world)


@pytest.mark.shows("S6")
@pytest.mark.parametrize("form", CATCH_ALL_FORMS, ids=lambda form: form.name)
def test_stop_ends_a_loop_that_catches_every_exception(world: World, form: Form) -> None:
    world.work_s = form.work_s
    rollout(Trial(world, form, 1))
    check_rounds(world)
