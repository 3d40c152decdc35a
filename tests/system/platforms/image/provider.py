"""Appended to the guide's ``shop.py``, in place of its payment provider and its warehouse. See ``orders.py``."""

import time
from pathlib import Path


def _call(step: str, order: int, idempotency_key: str) -> None:
    while Path(f"/shared/hold-{step}").exists():
        time.sleep(0.1)
    with open("/shared/calls", "a") as calls:
        calls.write(f"{step} {order} {idempotency_key} {time.time()}\n")
    # The response takes time, so that an incident can come between a call's effect and tenure's record of it.
    time.sleep(0.2)


def charge(order: int, idempotency_key: str) -> None:
    _call("charge", order, idempotency_key)


def ship(order: int, idempotency_key: str) -> None:
    _call("ship", order, idempotency_key)
