"""Provokes the output that docs/failures.md prints for a leader that keeps failing."""

from __future__ import annotations

from pathlib import Path

from tests.docs.markdown import examples
from tests.docs.support_terminals import Reader, the_one_of
from tests.support import eventually

SHOP = """
import os

def consume_batch():
    if os.path.exists(f"broken-{os.getpid()}") or os.path.exists("broken"):
        raise ConnectionError("cannot reach the broker")
"""


def test_work_leaves_a_broken_replica_and_is_reported_only_if_all_fail(tmp_path: Path) -> None:
    with Reader(tmp_path, TENURE_CONNECT="sqlite:///tenure.db") as reader:
        reader.save("shop.py", SHOP)
        reader.save("consumer.py", examples("docs/failures.md")["consumer"])
        first = the_one_of([reader.start("exec python consumer.py")], "leader.elected")
        second = the_one_of([reader.start("exec python consumer.py")], "leader.standby")
        reader.save(f"broken-{first.process.pid}", "")
        the_one_of([first], "leader.backing_off name=consumer for_s=30")
        the_one_of([second], "leader.elected")
        eventually(lambda: "(recovered) ConnectionError" in reader.run("tenure elections"), 60)
        assert "no problems" in reader.run("tenure health")
        reader.save("broken", "")
        eventually(lambda: "election consumer: failing" in reader.run("tenure health || true"), 90)
        (tmp_path / "broken").unlink()
        eventually(lambda: "no problems" in reader.run("tenure health || true"), 90)
