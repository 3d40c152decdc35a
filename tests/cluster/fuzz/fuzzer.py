"""A small coverage-guided fuzzer, which mutates inputs from a corpus and keeps those that trigger new behavior.

Python parsers are traced line by line. Compiled parsers cannot be traced, so a new kind of result also counts as new
behavior.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final

# Bytes that are msgpack type markers, boundary values or typical lengths.
INTERESTING_BYTES: Final = bytes.fromhex("00 01 7f 80 81 90 9f a0 bf c0 c1 c4 c6 cf d3 d4 dc dd df ff")
KEPT_MAX: Final = 2_000
SIZE_MAX: Final = 1 << 16


@dataclass(frozen=True)
class Target:
    """A parser to fuzz.

    Attributes:
        name: the name used on the command line.
        seeds: returns valid inputs for the initial corpus.
        read: passes bytes to the parser and returns a value that classifies the result. It catches the errors that the
            parser may raise for bad input, so any exception counts as a bug.
        fix_checksums: repairs the checksums of a mutated input, so that the code behind them is reached. None if there
            are none.
        watched: the modules whose line coverage is traced.
    """

    name: str
    seeds: Callable[[], Sequence[bytes]]
    read: Callable[[bytes], object]
    fix_checksums: Callable[[bytes], bytes] | None = None
    watched: tuple[str, ...] = ()


class Found(AssertionError):
    """The fuzzer found a bug. The message contains the input and the command to reproduce it."""


@dataclass
class Report:
    runs: int = 0
    kept: int = 0
    features: int = 0


def mutated(data: bytes, rng: random.Random, others: Sequence[bytes]) -> bytes:
    changed = bytearray(data)
    for _ in range(rng.choice((1, 1, 1, 2, 4, 8))):
        at = rng.randrange(len(changed) + 1)
        size = rng.choice((1, 1, 2, 4, 8, 40))
        how = rng.randrange(7)
        if how == 0 and changed:
            changed[at % len(changed)] ^= 1 << rng.randrange(8)
        elif how == 1:
            changed[at : at + 1] = bytes([rng.choice(INTERESTING_BYTES)])
        elif how == 2:
            del changed[at : at + size]
        elif how == 3:
            changed[at:at] = rng.randbytes(size)
        elif how == 4:
            value = rng.choice((0, 1, 0x7F, 0xFF, 0xFFFF, 0x7FFF_FFFF, 0xFFFF_FFFF, rng.randrange(1 << 32)))
            changed[at : at + 4] = value.to_bytes(4, rng.choice(("big", "little")))
        elif how == 5:
            changed[at:at] = changed[at : at + size] * rng.choice((1, 2, 30))
        else:
            other = rng.choice(others)
            start = rng.randrange(len(other) + 1)
            changed[at : at + size] = other[start : start + rng.choice((size, 4 * size))]
    return bytes(changed[:SIZE_MAX])


@contextmanager
def lines_of(modules: tuple[str, ...], reached: set[object]) -> Iterator[None]:
    """Add each (file, line) of these modules that runs inside this context to ``reached``."""
    files = {sys.modules[module].__file__ for module in modules}

    def trace(frame: FrameType, event: str, argument: Any) -> Any:
        if frame.f_code.co_filename not in files:
            return None
        reached.add((frame.f_code.co_filename, frame.f_lineno))
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)


def features_of(target: Target, data: bytes, how: str) -> set[object]:
    """Return the lines that an input reaches and the kind of result. Raises Found if the parser fails."""
    reached: set[object] = set()
    try:
        with lines_of(target.watched, reached):
            answer = target.read(data)
    except Exception as error:
        raise Found(f"{target.name}: {error!r} for {data.hex()}; repeat with: {how}") from error
    reached.add(answer)
    return reached


def fuzz(target: Target, seed: int, enough: Callable[[int], bool]) -> Report:
    """Fuzz the target until ``enough(runs)`` returns true. Raises Found at the first bug."""
    rng = random.Random(f"{target.name} {seed}")
    how = f"python -m tests.cluster.fuzz --seed {seed} {target.name}"
    kept, known, report = list(target.seeds()), set[object](), Report()
    for data in kept:
        known |= features_of(target, data, how)
    while not enough(report.runs):
        data = mutated(rng.choice(kept), rng, kept)
        if target.fix_checksums is not None and rng.random() < 0.7:
            data = target.fix_checksums(data)
        found = features_of(target, data, how)
        report.runs += 1
        if not found <= known and len(kept) < KEPT_MAX:
            known |= found
            kept.append(data)
    report.kept, report.features = len(kept), len(known)
    return report
