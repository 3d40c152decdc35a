"""A worker program that bills each tenant listed in ``DIRECTORY/tenants/`` until it receives SIGTERM.

Usage: ``program_billing ENDPOINTS DIRECTORY LEASE_TIME``. Each side effect appends a line to a file.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

import tenure
from tenure.jobs import Run
from tenure.jobs.model import states

# A test interrupts one run four times. It must not be given up if its short lease also expires by accident.
vars(states)["DEATHS_MAX"] = 100
directory = Path(sys.argv[2])


def append(name: str, line: str) -> None:
    with (directory / name).open("a") as file:
        file.write(line + "\n")
    time.sleep(0.005)


def bill(run: Run, tenant: str) -> None:
    run.step("charge", lambda key: append("charges", f"{tenant} {key}"), key_ttl=3600)
    # Redis refuses a step without a key, so this one has a key that expires at once.
    run.step("mail", lambda key: append("mails", f"{tenant} {key}"), key_ttl=0.001)


coordinator = tenure.connect(sys.argv[1])
options: dict[str, Any] = {"lease_time": float(sys.argv[3]), "backoff": (0.01, 0.1)}
job = tenure.job(coordinator, directory.name, concurrency=1, **options)(bill)


@tenure.job(coordinator, f"{directory.name}-all", **options)
def everybody(run: Run) -> None:
    """Submit the tenants as they appear, until the final tenant ``zz`` has."""
    submitted: set[str] = set()
    while "a-zz" not in submitted:
        new = {path.name for path in (directory / "tenants").iterdir()} - submitted
        job.submit_many((tenant, tenant) for tenant in sorted(new))
        submitted |= new
        time.sleep(0.01)


tenure.serve(coordinator, everybody, job)
