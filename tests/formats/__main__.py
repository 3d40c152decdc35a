"""``python -m tests.formats`` stores new samples."""

from __future__ import annotations

import json
import random
import re
from pathlib import Path

from bench.report import ROOT, argument_parser, print_line
from tenure.cluster._table import LeaseTable
from tenure.cluster.protocol.batches import batch_of
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tests.ext.table.random_scripts import BatchGenerator
from tests.formats import job_samples, shared_samples, store_samples
from tests.formats.samples import make, stored, stored_path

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


def store_level(replace: bool) -> None:
    path = stored_path(FORMAT_LEVEL)
    if not path.exists() or replace:
        scripts = stored(FORMAT_LEVEL)["scripts"] if path.exists() else [script(seed) for seed in range(SCRIPTS)]
        write(path, {"samples": make(FORMAT_LEVEL, scripts), "scripts": scripts})


def store_records(path: Path, now: dict[str, str], replace: bool) -> None:
    """Add the records that have changed. Their earlier forms stay, because they must remain readable."""
    known = json.loads(path.read_text())
    for kind, text in now.items():
        if known.setdefault(kind, [])[-1:] != [text]:
            known[kind] = [text] if replace else [*known[kind], text]
    write(path, known)


def store_shared(replace: bool) -> None:
    now = shared_samples.samples()
    write(shared_samples.STORED, now if replace else now | shared_samples.stored())


def main() -> None:
    parser = argument_parser("tests.formats", "Stores new samples of formats. It never changes a stored one.")
    parser.add_argument("--replace", action="store_true", help="replace changed samples; only before the first release")
    replace = parser.parse_args().replace
    if replace and re.search(r"^## \S+ \(\d{4}-", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE):
        parser.error("the changelog lists a release, whose samples must stay; see 'Change a format' in contributing.md")
    store_level(replace)
    store_records(job_samples.STORED, job_samples.samples(), replace)
    store_records(store_samples.STORED, store_samples.samples(), replace)
    store_shared(replace)


if __name__ == "__main__":
    main()
