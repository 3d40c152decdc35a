"""Counts the rows that PostgreSQL reads to find a run."""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any

import tenure
from tenure.jobs.admin import search
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tests.jobs.support_jobs import stored
from tests.stores.support_servers import Postgres
from tests.support import eventually

COPY = """
INSERT INTO tenure.tenure_documents (namespace, key, version, token, value, queue, queue_time, level)
SELECT namespace, replace(key, 'seed', 'order-' || n), version, token, value, queue, queue_time + n, level
FROM tenure.tenure_documents, generate_series(1, %s) n WHERE key LIKE '%%job/run/job/seed'
"""
OTHERS = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
ROWS_READ = """
SELECT seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relname = 'tenure_documents')
FROM pg_stat_user_tables WHERE relname = 'tenure_documents'
"""


def check_rows_read_to_find_a_run(count: int) -> None:
    def rows_read() -> int:
        # A session reports its statistics before it disappears from the list.
        eventually(lambda: not server.execute(OTHERS), 60)
        return int(server.execute(ROWS_READ)[0][0])

    server = Postgres()
    with server.running():
        url = f"{server.url}?grace=0"
        with tenure.connect(url) as coordinator:
            job = tenure.job(coordinator, "job")(print)
            job.run("seed")
            # A run of which only the outcome is stored takes its id from its key, so it can be copied.
            storage = JobStorage(coordinator)
            without_loop(storage.save(replace(stored(coordinator, "seed"), outcome_only=True)))
        server.execute(COPY, [count])
        server.execute("ANALYZE tenure.tenure_documents")
        searches: list[tuple[Any, int]] = [
            (lambda jobs: jobs.run("job", "order-29999").state == "done", 50),
            (lambda jobs: jobs.find("job", prefix="order-29999").runs[0].id == "order-29999", 100),
            (lambda jobs: not jobs.find("job", prefix="order-").complete, 4 * search.SCAN_MAX),
            (lambda jobs: len(jobs.find("job", after=jobs.find("job").next).runs) == search.PAGE_SIZE, 500),
            (lambda jobs: jobs.find("job", state="cancelled").next, 2 * search.SCAN_MAX),
        ]
        totals = [rows_read()]
        for finds, _ in searches:
            with tenure.connect(url) as coordinator:
                assert finds(coordinator.jobs)
            totals.append(rows_read())
    costs = [after - before for before, after in itertools.pairwise(totals)]
    assert all(0 < cost <= limit for cost, (_, limit) in zip(costs, searches, strict=True)), costs
