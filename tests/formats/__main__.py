"""``python -m tests.formats`` stores new samples."""

from __future__ import annotations

import json
import random
from pathlib import Path

from bench.report import ROOT, argument_parser, print_line
from tenure.cluster._table import LeaseTable
from tenure.cluster.protocol.batches import batch_of
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tests.ext.table.random_scripts import BatchGenerator
from tests.formats import job_samples, shared_samples, store_samples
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


def write(path: Path, content: object) -> None:
    text = json.dumps(content, indent=0) + "\n"
    if not path.exists() or path.read_text() != text:
        path.write_text(text)
        print_line(f"wrote {path.relative_to(ROOT)}")


def store_level() -> None:
    path = stored_path(FORMAT_LEVEL)
    if not path.exists():
        scripts = [script(seed) for seed in range(SCRIPTS)]
        write(path, {"samples": make(FORMAT_LEVEL, scripts), "scripts": scripts})


def store_records(path: Path, now: dict[str, str]) -> None:
    """Add the records that have changed. Their earlier forms stay, because they must remain readable."""
    known = json.loads(path.read_text())
    for kind, text in now.items():
        if known.setdefault(kind, [])[-1:] != [text]:
            known[kind].append(text)
    write(path, known)


def main() -> None:
    argument_parser("tests.formats", "Stores new samples of formats. It never changes a stored one.").parse_args()
    store_level()
    store_records(job_samples.STORED, job_samples.samples())
    store_records(store_samples.STORED, store_samples.samples())
    write(shared_samples.STORED, shared_samples.samples() | shared_samples.stored())


if __name__ == "__main__":
    main()
