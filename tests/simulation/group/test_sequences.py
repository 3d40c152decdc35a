"""Ordinary sequences of events need no operator."""

from __future__ import annotations

import pytest

from tests.simulation.group import sequences
from tests.simulation.group.run import Sequence, play_sequence


@pytest.mark.parametrize(
    "sequence",
    [
        pytest.param(sequences.crash_then_close, marks=pytest.mark.shows("M1")),
        pytest.param(sequences.scale_to_one_and_back, marks=[pytest.mark.shows("M2"), pytest.mark.quick]),
        sequences.silent_failure_then_close,
        sequences.five_to_three_and_crash_at_once,
        sequences.newcomer_after_the_permission,
        sequences.permission_of_an_earlier_leader,
        pytest.param(sequences.static_group_grows, marks=pytest.mark.shows("M6")),
        sequences.restart_keeps_the_vote,
        sequences.five_to_three_then_crash,
        sequences.slow_spare,
        sequences.old_majority_returns_after_a_recovery,
        sequences.last_spare_is_paused_while_the_leader_changes,
        sequences.newcomer_just_after_the_majority_crashed,
        sequences.only_a_spare_that_was_catching_up_survives,
        sequences.last_replica_is_paused,
        sequences.leader_is_paused_while_only_a_spare_stays,
        sequences.release_crashes_beside_one_replica,
        sequences.ephemeral_workers_are_recycled_together,
        sequences.resize_outlasts_new_addresses,
        sequences.idle_ephemeral_leader_is_recycled_with_busy_followers,
        sequences.only_a_recycling_ephemeral_spare_stays,
        sequences.eviction_during_a_move,
        sequences.static_member_returns_after_all_its_peers_were_replaced,
        sequences.stop_all,
        pytest.param(sequences.delete_all_with_a_slow_one, marks=pytest.mark.shows("M4")),
        sequences.last_one_evicted,
        pytest.param(sequences.eight_of_ten_are_listed, marks=pytest.mark.shows("M8")),
        pytest.param(sequences.zone_fails_after_growth, marks=pytest.mark.shows("M9")),
        pytest.param(sequences.two_groups, marks=pytest.mark.shows("M12")),
        sequences.silent_address_may_hide_a_group,
        sequences.unlisted_replica_is_not_ready,
        sequences.cluster_id_names_a_missing_group,
        sequences.group_without_a_leader,
    ],
)
def test_sequence(sequence: Sequence) -> None:
    play_sequence(sequence, 0)
