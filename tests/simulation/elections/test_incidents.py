"""One script for each incident that was once handled badly. The judge of the random scripts checks them too."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest

from tests.simulation.elections.checks import GREEN, SPREAD, Judge
from tests.simulation.elections.incidents import BEFORE_S, healthy, with_outage, with_release
from tests.simulation.elections.run import play
from tests.simulation.elections.script import BAD_KEY, Condition, Script, phases_of
from tests.simulation.elections.world import World

pytestmark = pytest.mark.timeout(600)

SEED_WITH_STORE = 3


def played(script: Script, seed: int = 0) -> Judge:
    judge = World(script, seed).run()
    judge.verdict()
    return judge


def successes(judge: Judge) -> list[float]:
    return [each.at for each in judge.entries if each.done]


@pytest.mark.shows("O1")
def test_leader_whose_requests_fail_slowly_is_reported_by_late_after() -> None:
    service = replace(healthy("plain", (1, 1)), has_timeout=False, timeout_s=600, slow_failure_s=300)
    script = with_outage(service, Condition.RAISES_SLOWLY, 25 * 60)
    late = [each for each in played(script).health if BEFORE_S + script.timeout_s + 20 < each.at < script.repaired_at]
    assert late
    assert all(each.problems and each.problems[0].startswith(("failing", "hung")) for each in late)


@pytest.mark.shows("O4")
def test_single_error_in_a_long_call_raises_no_alarm_and_moves_no_key() -> None:
    judge = played(replace(healthy("supervisor", (1, 1), 200), keys=4, call_s=15, error_every_s=120))
    assert not any(each.problems for each in judge.health)
    assert max(judge.moves(), default=0) < judge.script.error_every_s


@pytest.mark.shows("O5")
def test_failed_keys_do_not_wait_for_a_long_pause() -> None:
    # The outage covers the second call of each key.
    healthy_pair, failing_pair = (Condition.HEALTHY,) * 2, (Condition.RAISES,) * 2
    phases = phases_of((880, healthy_pair), (120, failing_pair))
    judge = played(Script("supervisor", (1, 1), phases, keys=4, pause_s=900))
    repaired_at = judge.script.repaired_at
    assert len({each.name for each in judge.entries if each.done and repaired_at < each.at < repaired_at + 60}) == 4
    assert judge.recovery_s()[GREEN] <= 120


@pytest.mark.shows("O6")
@pytest.mark.parametrize("broken", range(3))
def test_healthy_replica_takes_over_from_one_that_stays_broken_after_an_outage(broken: int) -> None:
    script = with_outage(healthy("plain", (1, 1, 1)), Condition.RAISES, 18 * 60, stays_broken=broken)
    ended = script.phases[1].ended
    assert any(ended < at < ended + 60 for at in successes(played(script)))


def test_key_that_has_failed_everywhere_leaves_the_only_replica_in_which_it_still_fails() -> None:
    service = replace(healthy("supervisor", (1, 1)), keys=2, pause_s=60)
    for broken in range(2):
        script = with_outage(service, Condition.RAISES_FOR_ONE_KEY, 5 * 60, stays_broken=broken)
        began, ended, _ = script.phases[2]
        served_at = [each.at for each in played(script).entries if each.done and each.name.endswith(BAD_KEY)]
        assert any(began < at < ended for at in served_at)


@pytest.mark.parametrize("seed", range(3))
def test_key_that_has_kept_failing_leaves_a_new_process_after_one_slow_error(seed: int) -> None:
    """Workers that are restarted often may never see a second error."""
    service = replace(healthy("supervisor", (1, 1)), keys=1, pause_s=60, has_timeout=False, slow_failure_s=60)
    script = with_release(with_outage(service, Condition.RAISES_SLOWLY, 600), at=400, interval_s=0)
    first, second, *_ = (each.worker for each in played(script, seed).entries if each.at > 400)
    assert first != second


@pytest.mark.shows("O8")
def test_outages_of_the_store_do_not_count_as_crashes_in_a_later_release() -> None:
    service = replace(healthy("supervisor", (1, 1, 1), 60), keys=6, backend_outages=((40, 70), (130, 160)))
    judge = played(with_release(service, at=260), SEED_WITH_STORE)
    assert not any(each.problems for each in judge.health if each.at > 260)
    assert judge.recovery_s()[SPREAD] <= 60


@pytest.mark.shows("O9")
def test_keys_are_spread_again_after_every_call_has_hung() -> None:
    service = replace(healthy("supervisor", (1, 1, 1)), pause_s=60, timeout_s=60, concurrency=8)
    script = with_outage(service, Condition.HANGS_UNTIL_CANCELLED, 20 * 60)
    assert played(script).recovery_s()[SPREAD] <= 6 * 60


@pytest.mark.shows("O10")
def test_pause_after_a_rare_error_stays_short() -> None:
    judge = played(replace(healthy("plain", (1,), 30 * 60), error_every_s=240))
    assert max(after - before for before, after in pairwise(successes(judge))) < 10


def test_key_resumes_once_a_repaired_replica_has_its_thread_back() -> None:
    """Calls that outlast their timeout block one key in every process, and the broken one is the first to be free."""
    assert play("endless", 765704826)["checks that work resumes after a shared outage"]
