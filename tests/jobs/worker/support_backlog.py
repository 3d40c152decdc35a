"""Plays a backlog of failing runs on an embedded group."""

from __future__ import annotations

import contextlib
from pathlib import Path
from uuid import uuid4

import tenure
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tests.jobs.support_embedded import Group
from tests.support import eventually


def drain_a_failing_backlog(tmp_path: Path, count: int) -> None:
    group, patience_s = Group(tmp_path), 60 + count / 50
    with contextlib.ExitStack() as stack:
        group.start("program_backlog")
        for process in group.processes:
            stack.enter_context(process)
            stack.callback(process.kill)
        operator = stack.enter_context(tenure.connect(group.peers, wait=False, timeout=30))
        other = tenure.job(operator, "other")(print)

        def holders() -> set[tuple[str, int]]:
            return {(each.name, each.token) for each in operator.leases() if each.name.startswith(("holder", "job/.w"))}

        def open_runs(prefix: str) -> int:
            """Count runs, after checking that the other job still works."""
            other.submit(id := uuid4())
            eventually(lambda: operator.jobs.run("other", id).state == "done", 30)
            return sum(each.records for each in without_loop(JobStorage(operator).queue_sizes(prefix)).values())

        eventually(lambda: len(holders()) == 6, 60, "all workers are running")
        before = holders()
        assert tenure.job(operator, "mail")(print).submit_many((number,) for number in range(count)) == count
        eventually(lambda: not open_runs("open/ready/mail/"), patience_s, "every run has been attempted")
        assert "storage_nearly_full" not in group.log()
        (tmp_path / "finish").touch()
        eventually(lambda: not open_runs("open/"), patience_s, "the backlog has drained")
        assert holders() == before
    assert sorted(group.senders()) == list(range(count))
