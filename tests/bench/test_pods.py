"""How the benchmark of busy containers reads the logs of its replicas."""

from __future__ import annotations

from pathlib import Path

from bench.pods.containers import REPLICAS, Group


def test_group_works_once_every_replica_has_locked_and_led_and_each_line_counts_once(tmp_path: Path) -> None:
    group = Group(tmp_path, [], [10])
    for replica in REPLICAS:
        (tmp_path / f"log-{replica}").write_text("1.000 pod.leads lease_time=10\n3.000 pod.locked took_s=0.")
    assert not group.works(since=0)
    for replica in REPLICAS:
        with (tmp_path / f"log-{replica}").open("a") as log:
            log.write("25\n")
    assert group.works(since=0)
    assert not group.works(since=2)
    assert [each.fields for each in group.events("pod.locked")] == [{"took_s": "0.25"}] * 3
