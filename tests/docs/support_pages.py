"""The pages whose examples run without a test module of their own."""

from __future__ import annotations

PRINTED: dict[str, dict[str, list[str]]] = {
    "supervisor": {},
    "electors": {
        "blocking": [r"orders under token \d+", r"leading with token \d+"],
        "functions": ["refresh-eu, page 1", "refresh-us, page 2", "None"],
        "ranked": ["Skipped(reason='not_elected', holder=None)", "rebuilt by big-machine", "rebuilt by small-machine"],
        "future": ["45"],
        "thread": ["done", "done"],
        "group": ["slots 0 1", "a third: None", "leaders 2 free 0"],
        "latch": ["starting scheduler", "stopping scheduler", "leader: False"],
        "interrupted": ["the next call: None"],
    },
    "monitoring": {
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
    "jobs": {
        "welcome": ["mail to ada@example.com", "done", "done"],
        "submit": ["True", "False", "scheduled"],
        "resources": ["backfill meanwhile: ready", "backfill writes"],
        "resources-per-run": [
            "waiting for the resource customer/17",
            "exporting for customer 18",
            "exporting for customer 17",
        ],
    },
    "jobs/steps": {"on_error": ["attempt 1 of order-17 failed: the amount must be positive", "failed"]},
}
# The examples of those pages that other modules run.
ELSEWHERE = {
    # printed/test_faults.py, and tests/recipes/test_sharded_tenants.py
    "supervisor": {"supervisor", "endless", "shards"},
    # test_monitoring.py, test_dashboard.py, tests/observe, tests/web/test_hosted.py and the tests of Sentry
    "monitoring": {
        "multiprocess",
        "mounted",
        "job-metrics",
        "job-logging",
        "django_urls",
        "fastapi_login",
        "flask_login",
        "sentry",
    },
    # test_fencing.py
    "locks": {"column", "fence", "gate", "records"},
    # tests/integrations/test_migration_recipes.py
    "migrations": {"django", "schema", "declaration", "env"},
    # test_steps.py and test_retries.py
    "jobs/steps": {"orders", "test_orders", "mailer"},
}
