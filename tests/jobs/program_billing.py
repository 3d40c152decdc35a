"""A worker program that bills each tenant listed in ``DIRECTORY/tenants/`` until it receives SIGTERM.

Usage: ``program_billing ENDPOINTS DIRECTORY LEASE_TIME``. Each side effect appends a line to a file.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import tenure
from tenure.jobs import Run

directory = Path(sys.argv[2])


def tenants(run: Run, after: str | None) -> list[str]:
    """Return the next page of tenants, waiting for more to appear until the final tenant ``zz`` has been processed."""
    while not (
        page := sorted(path.name for path in (directory / "tenants").glob(f"{run.id}-*") if path.name > (after or ""))[
            :5
        ]
    ):
        if after == f"{run.id}-zz":
            break
        time.sleep(0.01)
    return page


def append(name: str, line: str) -> None:
    with (directory / name).open("a") as file:
        file.write(line + "\n")
    time.sleep(0.005)


def bill(run: Run, tenant: str) -> None:
    run.step("charge", lambda key: append("charges", f"{tenant} {key}"), key_ttl=3600)
    # Redis refuses a step without a key, so this one has a key that expires at once.
    run.step("mail", lambda key: append("mails", f"{tenant} {key}"), key_ttl=0.001)


coordinator = tenure.connect(sys.argv[1])
job = tenure.job(
    coordinator,
    directory.name,
    each=tenants,
    once_per="run",
    lease_time=float(sys.argv[3]),
    backoff=(0.01, 0.1),
)
tenure.serve(coordinator, job(bill))
