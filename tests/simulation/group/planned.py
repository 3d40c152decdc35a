"""Planned operations that go well, one after another. None of them may log a warning."""

from __future__ import annotations

import logging
from collections import Counter
from dataclasses import replace
from typing import get_args
from unittest.mock import patch

from tenure.cluster.config import REPLACE_AFTER_S
from tenure.cluster.net.secrets import Secrets
from tenure.runtime import logs
from tests.simulation.group.controller import Controller, Release, Storage
from tests.simulation.group.platform import ROLLOUT_S
from tests.simulation.group.world import World

OLD_SECRET = "the first secret of this group"
NEW_SECRET = "the second secret of this group"
STANDING = "storage.durability"
"""The weakness of this profile's settings, which each process logs once."""


async def planned_operations(world: World) -> None:
    warnings: list[str] = []

    def record(logger: logs.Logger, level: int, message: str, *arguments: object) -> None:
        logging.Logger.log(logger, level, message, *arguments)
        if level >= logging.WARNING:
            warnings.append(message % arguments)

    with patch.multiple(
        logs.Logger,
        log=record,
        warning=lambda logger, *given: record(logger, logging.WARNING, *given),
        error=lambda logger, *given: record(logger, logging.ERROR, *given),
        critical=lambda logger, *given: record(logger, logging.CRITICAL, *given),
    ):
        await _operate(world)
    unexpected = [each for each in warnings if not each.startswith(STANDING)]
    world.require(not unexpected, "\n".join(["a planned operation logged a warning", *unexpected]))
    for event, count in Counter(each.split()[0] for each in warnings).items():
        world.require(count == world.counts["start"], f"{event} was not logged once per process")


async def _operate(world: World) -> None:
    rng = world.rng
    voters = world.config.voters
    storage = rng.choice(get_args(Storage))
    world.note(f"storage: {storage}")
    world.config = replace(
        world.config, replace_after_s=REPLACE_AFTER_S, secrets=Secrets.of(OLD_SECRET), durability="process"
    )
    if storage == "ephemeral":
        world.config = replace(world.config, ephemeral=True, data_dir=None)
    controller = Controller(world, storage, Release(), replicas=1)
    world.spawn(controller.run())

    async def finish() -> None:
        await world.expect("the operation ends", lambda: controller.is_done() and world.leader(), ROLLOUT_S)

    async def scale(replicas: int) -> None:
        world.note("replicas", replicas)
        controller.replicas = replicas
        await finish()

    def unknown_name(asker: object) -> list[str]:
        raise OSError("the name does not exist yet")

    # The first replica starts before DNS lists it, and long before the others.
    with patch.object(world, "answer", unknown_name):
        await world.sleep(1.0)
    await world.sleep(0.0, 10.0)
    await scale(voters + rng.randint(0, 1))
    await world.settle()
    for secrets in ([NEW_SECRET, OLD_SECRET], [NEW_SECRET]):
        world.note("rollout")
        world.config = replace(world.config, secrets=Secrets.of(secrets))
        controller.release = Release()
        await finish()
    await scale(rng.choice([1, 2, voters + 2]))
    await world.sleep(rng.choice([1.0, 1.0, REPLACE_AFTER_S + 10.0]))
    await scale(voters)
    await world.settle(ROLLOUT_S)
