"""The list of all jobs and schedules. Each writes ``job/about/NAME`` when it starts."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, Literal

from tenure.core.jobs.ledger import Store, slot

Kind = Literal["job", "schedule", "celery", "apscheduler"]
PREFIX: Final = "job/about/"


@dataclass
class About:
    """What the process that started last says about a job.

    Attributes:
        since: when the name was first registered, in seconds since 1970.
    """

    name: str
    kind: Kind
    version: int | None = None
    since: float = 0.0


def about_key(name: str) -> str:
    return PREFIX + slot(name)


async def register(store: Store, about: About) -> About:
    """Write ``about`` unless it stands there already. Returns it with its ``since``."""
    key = about_key(about.name)
    while (found := await store.read(About, key)) is None:
        if await store.create(key, first := replace(about, since=store.now())):
            return first
    about = replace(about, since=found.since)
    if about != found:
        await store.write(key, about)
    return about
