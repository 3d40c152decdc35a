"""``python -m tests.formats`` stores the samples of a new format level."""

from __future__ import annotations

import json
import random
import sys

from tenure.cluster._table import LeaseTable
from tenure.cluster.protocol.batches import batch_of
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tests.ext.table.random_scripts import BatchGenerator
from tests.formats.samples import make, stored_path

SCRIPTS = 8
BATCHES = 120


def script(seed: int) -> list[str]:
    """Return a list of random batches for the current format level, in hex."""
    generator, table = BatchGenerator(random.Random(seed)), LeaseTable()
    batches = [batch_of(pack([int(Op.RAISE_LEVEL), FORMAT_LEVEL]), 0, 0)]
    table.apply(batches[0])
    while len(batches) < BATCHES:
        batch = generator.next_batch()
        generator.record_replies(table.apply(batch)[0])
        if table.level > FORMAT_LEVEL:
            break
        # Skip batches of a higher level, because a later release would interpret them differently.
        if batch[:1] <= bytes([FORMAT_LEVEL]):
            batches.append(batch)
    return [batch.hex() for batch in batches]


if __name__ == "__main__":
    path = stored_path(FORMAT_LEVEL)
    if path.exists():
        sys.exit(f"{path.name} exists, and a stored level never changes: raise FORMAT_LEVEL first")
    scripts = [script(seed) for seed in range(SCRIPTS)]
    path.write_text(json.dumps({"samples": make(FORMAT_LEVEL, scripts), "scripts": scripts}, indent=0) + "\n")
