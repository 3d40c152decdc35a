"""A run is encoded piece by piece, so that a write does not encode its earlier steps again."""

from __future__ import annotations

import copy
import json
import random

import pytest

from tenure.core.codec import Codec
from tenure.jobs.model.codec import decode, encode
from tenure.jobs.model.records import Intent, Resolution, Step, StoredRun

pytestmark = pytest.mark.quick

TEXTS = ["", "a", 'quote " and \\', '"steps":{', "}", "한국어", "\ud800", "%b %d"]


def change(run: StoredRun, rng: random.Random) -> None:
    name = rng.choice(TEXTS)
    step = run.work.steps.setdefault(name, Step("key", 1))
    match rng.randrange(8):
        case 0:
            step.finish(Resolution(True, "worker", {rng.choice(TEXTS): [rng.random()]}))
        case 1:
            step.result = rng.choice(TEXTS)
        case 2:
            step.done = False
            step.intents.append(Intent(1, "node", rng.random()))
        case 3:
            del run.work.steps[name]
        case 4:
            run.work.attempts = rng.randrange(2)
        case 5:
            rng.choice([run, run.work, step]).unknown = {"added": rng.choice(TEXTS)}
        case 6:
            run.work = copy.copy(run.work)
        case 7:
            run.work.steps[name] = Step(rng.choice(TEXTS), 2, done=True)


@pytest.mark.parametrize("seed", range(10))
def test_encoding_follows_every_change(seed: int) -> None:
    rng = random.Random(seed)
    codec = Codec(StoredRun, check_types=True)
    run = StoredRun("id", "instance", 1.0, 1, args=[{"work": {"steps": {}}}])
    for _ in range(100):
        change(run, rng)
        data = encode(run)
        assert json.loads(data.decode("utf-8", "surrogatepass")) == {"format": 6, **codec.dump(run)}
        assert list(decode(StoredRun, "key", data).work.steps) == list(run.work.steps)
