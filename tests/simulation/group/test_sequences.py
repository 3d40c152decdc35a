"""Ordinary sequences of events need no operator."""

from __future__ import annotations

import pytest

from tests.simulation.group import forming, mistakes, recycling, sequences
from tests.simulation.group.run import Sequence, play_sequence


@pytest.mark.parametrize(
    "sequence",
    [
        pytest.param(sequences.crash_then_close, marks=pytest.mark.shows("M1")),
        pytest.param(sequences.scale_to_one_and_back, marks=pytest.mark.shows("M2")),
        sequences.silent_failure_then_close,
        sequences.five_to_three_and_crash_at_once,
        sequences.newcomer_after_the_permission,
        sequences.permission_of_an_earlier_leader,
        pytest.param(sequences.static_group_grows, marks=pytest.mark.shows("M6")),
        sequences.restart_keeps_the_vote,
        sequences.five_to_three_then_crash,
        sequences.slow_spare,
        sequences.ephemeral_group_loses_its_majority,
        sequences.old_majority_returns_after_a_recovery,
        sequences.last_spare_is_paused_while_the_leader_changes,
        sequences.newcomer_just_after_the_majority_crashed,
        sequences.only_a_spare_that_was_catching_up_survives,
        sequences.last_replica_is_paused,
        sequences.leader_is_paused_while_only_a_spare_stays,
        sequences.release_crashes_beside_one_replica,
        sequences.ephemeral_workers_are_recycled_together,
        pytest.param(sequences.voter_dies_while_workers_are_recycled, marks=pytest.mark.shows("O31")),
        pytest.param(sequences.voter_restarts_while_workers_are_recycled, marks=pytest.mark.shows("O31")),
        pytest.param(sequences.alarms_outlast_recycled_workers, marks=pytest.mark.shows("O31")),
        pytest.param(recycling.voter_waits_for_its_stopped_group, marks=pytest.mark.shows("O31")),
        sequences.resize_outlasts_new_addresses,
        sequences.idle_ephemeral_leader_is_recycled_with_busy_followers,
        sequences.only_a_recycling_ephemeral_spare_stays,
        sequences.eviction_during_a_move,
        sequences.static_member_returns_after_all_its_peers_were_replaced,
        sequences.stop_all,
        sequences.followers_outlast_their_leader,
        pytest.param(sequences.delete_all_with_a_slow_one, marks=pytest.mark.shows("M4")),
        sequences.last_one_evicted,
        pytest.param(sequences.eight_of_ten_are_listed, marks=pytest.mark.shows("M8")),
        pytest.param(sequences.zone_fails_after_growth, marks=pytest.mark.shows("M9")),
        pytest.param(sequences.two_groups, marks=pytest.mark.shows("M12")),
        sequences.silent_address_may_hide_a_group,
        sequences.unlisted_replica_is_not_ready,
        sequences.cluster_id_names_a_missing_group,
        sequences.group_without_a_leader,
        forming.large_service_introduces_tenure,
        forming.one_of_many_addresses_is_silent,
        pytest.param(forming.several_replicas_keep_stalling, marks=pytest.mark.shows("N36")),
        pytest.param(forming.many_replicas_keep_stalling, marks=pytest.mark.shows("N36")),
    ],
)
def test_sequence(sequence: Sequence) -> None:
    play_sequence(sequence, 0)


@pytest.mark.parametrize(
    "sequence",
    [
        pytest.param(mistakes.secret_is_replaced_in_one_step, marks=pytest.mark.shows("N24")),
        pytest.param(mistakes.stranger_has_the_address_of_a_lost_voter, marks=pytest.mark.shows("N24")),
        pytest.param(mistakes.stranger_gets_an_address_before_the_group_forms, marks=pytest.mark.shows("N24")),
        pytest.param(mistakes.rollback_to_a_release_without_tenure_and_forward, marks=pytest.mark.shows("N25")),
        pytest.param(mistakes.release_with_another_port_is_rolled_back, marks=pytest.mark.shows("N25")),
        pytest.param(mistakes.release_with_another_secret_is_rolled_back, marks=pytest.mark.shows("N25")),
        pytest.param(mistakes.old_voters_return_while_discovery_is_slow, marks=pytest.mark.shows("N26")),
        pytest.param(mistakes.voters_restart_while_discovery_fails, marks=pytest.mark.shows("N26")),
        pytest.param(mistakes.scale_to_two_and_reboot_at_new_addresses, marks=pytest.mark.shows("N27")),
        pytest.param(mistakes.crashed_voter_returns_after_another_failed, marks=pytest.mark.shows("N27")),
        pytest.param(mistakes.stopped_voter_returns_after_another_failed, marks=pytest.mark.shows("N27")),
        pytest.param(mistakes.scale_to_one_with_the_shortest_drain_timeout, marks=pytest.mark.shows("N27")),
        pytest.param(mistakes.newcomer_cannot_be_called, marks=pytest.mark.shows("N28")),
        pytest.param(mistakes.restarted_voter_cannot_be_called, marks=pytest.mark.shows("N28")),
        pytest.param(mistakes.hosts_file_maps_own_name_to_loopback, marks=pytest.mark.shows("N29")),
        pytest.param(mistakes.directory_of_a_spare_is_left_over, marks=pytest.mark.shows("N30")),
        pytest.param(mistakes.unused_directory_is_in_the_image, marks=pytest.mark.shows("N30")),
        pytest.param(mistakes.voter_is_removed_by_command, marks=pytest.mark.shows("N31")),
        mistakes.recovery_reaches_a_replica_that_is_in_its_group,
    ],
)
def test_mistake(sequence: Sequence) -> None:
    play_sequence(sequence, 0)
