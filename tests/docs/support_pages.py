"""The pages whose commands and examples run without a test module of their own."""

from __future__ import annotations

PAGES = ("cli", "operations")
PRINTED: dict[str, dict[str, list[str]]] = {
    "supervisor": {},
    "decorators": {"functions": ["report-eu, day 1", "report-us, day 2", "None"]},
    "electors": {
        "blocking": [r"monday under token \d+", r"leading with token \d+"],
        "future": ["45"],
        "thread": ["done", "done"],
        "group": ["slots 0 1", "a third: None", "leaders 2 free 0"],
        "latch": ["starting scheduler", "stopping scheduler", "leader: False"],
        "interrupted": ["the next call: None"],
    },
    "events": {
        "watch": ["nightly/report granted", "nightly/report completed"],
        "listeners": ["elected for report", "failed: ZeroDivisionError division by zero"],
        "opentelemetry": ["report written"],
        "history": ["completed by a", "completed by b", "from a to b"],
    },
    "locks": {
        "one": ["holding import"],
        "limit": ["charged acme"],
        "methods": ["locked: True"],
        "lock": ["holding order/17"],
        "asyncio": ["holding import"],
        "all": ["['account:1', 'account:2']", "account:2 alone: None"],
        "shared": ["writer during two reads: None", "reader during a write: None"],
    },
    "migrations": {"gate": ["ready"]},
    "jobs": {"welcome": ["mail to ada@example.com", "done", "done"]},
    "jobs/concurrency": {"resources": ["backfill meanwhile: ready", "backfill writes"]},
    "jobs/failed-runs": {"on_error": ["attempt 1 of order-17 failed: the amount must be positive", "failed"]},
    "jobs/submitting": {"submit": ["True", "False", "scheduled"]},
    "strategic": {
        "ranked": ["Skipped(reason='not_elected', holder=None)", "written by big-machine", "written by small-machine"],
    },
}
