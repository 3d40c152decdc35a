"""When the errors of a leader with several slots are a problem, in simulated time."""

from __future__ import annotations

import asyncio

import pytest

import tenure
from tests.electors.leadership.support_simulated import Replica, Service, fail, in_turn, problems_during

pytestmark = pytest.mark.shows("T5")

PASS_S = 200


class Database:
    """Serves passes of minutes, which raise if their connection is dropped."""

    def __init__(self) -> None:
        self._drops = 0

    def drop_connections(self) -> None:
        self._drops += 1

    async def run_pass(self) -> None:
        drops = self._drops
        for _ in range(PASS_S // 5):
            await asyncio.sleep(5)
            if self._drops != drops:
                raise ConnectionResetError


def start_group(service: Service, database: Database, replicas: int, slots: int = 3) -> list[Replica]:
    return [Replica(service, database.run_pass, pause=10, max_leaders=slots) for _ in range(replicas)]


@pytest.mark.parametrize("replicas", [3, pytest.param(5, marks=pytest.mark.campaign)])
@pytest.mark.parametrize("after_s", [20, PASS_S + 30], ids=["first pass", "later pass"])
@pytest.mark.parametrize("drops", [1, 2, 3])
def test_errors_that_hit_all_slots_at_once_count_as_for_a_single_leader(
    service: Service, drops: int, after_s: int, replicas: int
) -> None:
    database = Database()
    start_group(service, database, replicas)
    service.wait(after_s)
    for _ in range(drops):
        assert not service.problems()
        database.drop_connections()
        service.wait(25)
    assert problems_during(service, 130) == {"failing" if drops == 3 else ""}


def test_a_deployment_after_one_error_in_each_slot_is_no_problem(service: Service) -> None:
    database = Database()
    old = start_group(service, database, 3)
    service.wait(PASS_S + 30)
    database.drop_connections()
    service.wait(10)
    for replica in old:
        replica.close()
    assert problems_during(service, 30) == {""}
    start_group(service, database, 3)
    assert problems_during(service, 130) == {""}


def test_one_error_in_each_of_more_slots_than_a_report_has_terms_is_no_problem(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.electors.reports.records.TERMS_KEPT", 1)
    database = Database()
    start_group(service, database, 3)
    service.wait(PASS_S + 30)
    database.drop_connections()
    assert problems_during(service, 30) == {""}


@pytest.mark.parametrize(("replicas", "slots"), [(3, 3), (5, 3), (2, 50)])
def test_a_function_that_fails_in_every_slot_is_a_problem(service: Service, replicas: int, slots: int) -> None:
    for _ in range(replicas):
        Replica(service, fail, pause=10, max_leaders=slots)
    service.wait(15)
    assert problems_during(service, 130) == {"failing"}


def test_third_error_in_one_slot_is_a_problem_while_the_others_are_in_long_passes(service: Service) -> None:
    async def work() -> None:
        if tenure.assert_leader().slot == 2:
            await asyncio.sleep(20)
            await fail()
        await asyncio.sleep(PASS_S)

    for _ in range(6):
        Replica(service, work, pause=10, max_leaders=3)
    service.wait(62)
    assert problems_during(service, 130) == {"failing"}


def test_old_timeout_of_a_standby_does_not_make_its_next_error_a_problem(service: Service) -> None:
    database = Database()
    work = in_turn(lambda: asyncio.sleep(3600), fail, database.run_pass)
    standby = Replica(service, work, pause=10, timeout=PASS_S + 30, max_leaders=2)
    leader, _ = start_group(service, database, replicas=2, slots=2)
    service.wait(1500)
    assert not standby.runner.is_leader
    leader.close()
    assert problems_during(service, 2 * PASS_S) == {""}
    assert len(standby.times) > 2
