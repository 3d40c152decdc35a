"""The pages whose commands and examples run without a test module of their own."""

from __future__ import annotations

PAGES = ("cli", "operations")
PRINTED: dict[str, dict[str, list[str]]] = {
    "supervisor": {},
    "decorators": {"functions": ["refresh-eu, page 1", "refresh-us, page 2", "None"]},
    "electors": {
        "blocking": [r"orders under token \d+", r"leading with token \d+"],
        "future": ["45"],
        "thread": ["done", "done"],
        "group": ["slots 0 1", "a third: None", "leaders 2 free 0"],
        "latch": ["starting scheduler", "stopping scheduler", "leader: False"],
        "interrupted": ["the next call: None"],
    },
    "events": {
        "watch": ["cache/refresh granted", "cache/refresh completed"],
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
    "jobs/concurrency": {
        "resources": ["backfill meanwhile: ready", "backfill writes"],
        "resources-per-run": [
            "waiting for the resource customer/17",
            "exporting for customer 18",
            "exporting for customer 17",
        ],
    },
    "jobs/failed-runs": {"on_error": ["attempt 1 of order-17 failed: the amount must be positive", "failed"]},
    "jobs/submitting": {"submit": ["True", "False", "scheduled"]},
    "strategic": {
        "ranked": ["Skipped(reason='not_elected', holder=None)", "rebuilt by big-machine", "rebuilt by small-machine"],
    },
}
