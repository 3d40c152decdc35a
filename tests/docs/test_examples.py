"""The README's program runs as it stands."""

from __future__ import annotations

from pathlib import Path

import tenure
from tests.docs.markdown import examples, markdown_files
from tests.docs.support_terminals import Reader
from tests.docs.test_jobs import SHOP
from tests.docs.test_pages import PRINTED
from tests.support import eventually
from tests.support_cluster import NodeGroup

EXAMPLES = examples("README.md")


def test_every_example_is_run_here() -> None:
    assert set(EXAMPLES) == {"billing"}
    elsewhere = {Path(name).stem.replace("_", "-") for name in markdown_files() if examples(name)} - {"README"}
    files = [
        path for room in ("docs", "integrations") for path in (Path(__file__).parent.parent / room).glob("test_*.py")
    ]
    tested = {path.stem.removeprefix("test_").replace("_", "-") for path in files}
    assert elsewhere <= tested | set(PRINTED), (
        "each page with examples is in test_pages.py, or has a test_….py of its own"
    )
    assert {"electors", "fencing", "security"} <= elsewhere


def test_job_bills_everybody_through_a_kill(tmp_path: Path) -> None:
    assert len([line for line in EXAMPLES["billing"].splitlines() if line]) <= 10
    with (
        NodeGroup(tmp_path, 1) as group,
        tenure.connect(group.endpoints) as coordinator,
        Reader(tmp_path, TENURE_CONNECT=group.endpoints) as reader,
    ):
        reader.save("shop.py", SHOP)
        reader.save("billing.py", EXAMPLES["billing"])
        first = reader.start("DIES=1 python billing.py")
        eventually(lambda: "billing" in coordinator.jobs.names(), 30.0, "the job is registered")
        coordinator.jobs.run_now("billing")
        assert first.process.wait(60) != 0
        reader.start("python billing.py")
        charges = tmp_path / "charges"
        eventually(lambda: "\n500 " in charges.read_text(), 60.0, "the last customer is charged")
    assert sorted(int(line.split()[0]) for line in set(charges.read_text().splitlines())) == list(range(1, 501))
