"""Check that each record in a history behaves like a linearizable register that rejects stale fencing tokens.

Versions give the order of a key's writes, so there is no need to search for one. Every write must use a unique value,
so that a read identifies the write that it saw. The history must not contain deletes.

- A ``put`` call has ``value``, ``expected`` and ``token`` (0 without a lease), and returns ``version`` on success.
  Besides the results listed in ``recorder``, it can return ``fenced`` or ``conflict``, which mean that nothing changed.
- A successful ``get`` returns ``version`` (0 if there is no record), ``value`` and ``token``.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from tests.simulation.history.calls import Call

_CHANGED_NOTHING = ("fenced", "conflict", "fail")


def check_records(calls: Iterable[Call]) -> list[str]:
    """Return a description of each violation."""
    by_key: dict[str, list[Call]] = {}
    for call in calls:
        if call.op in ("put", "get"):
            by_key.setdefault(call.names[0], []).append(call)
    wrong: list[str] = []
    for key, mine in sorted(by_key.items()):
        writes = [call for call in mine if call.op == "put"]
        reads = [call for call in mine if call.op == "get" and call.result == "ok"]
        versions = _versions(key, writes, reads, wrong)
        wrong += _in_real_time(key, writes, reads, versions)
        wrong += _tokens_increase(key, writes, versions)
        wrong += _expected(key, writes, versions)
    return wrong


def _versions(key: str, writes: Sequence[Call], reads: Sequence[Call], wrong: list[str]) -> dict[str, int]:
    """Return the version of each value that is known to have been written, and add contradictions to ``wrong``."""
    by_value = {write.about["value"]: write for write in writes}
    versions: dict[str, int] = {}
    observed = [(write.about["value"], write.found["version"], write) for write in writes if write.result == "ok"]
    observed += [(read.found["value"], read.found["version"], read) for read in reads if read.found["version"]]
    for value, version, call in observed:
        written = by_value.get(value)
        if written is None:
            wrong.append(f"record {key!r}: {call.process} read {value!r}, which was never written")
            continue
        if written.result in _CHANGED_NOTHING:
            wrong.append(
                f"record {key!r}: {call.process} read {value!r}, whose write was refused: {written.result} (I10)"
            )
        if versions.setdefault(value, version) != version:
            wrong.append(f"record {key!r}: {value!r} was written twice, as {versions[value]} and as {version} (I10)")
        if call.ended < written.began:
            wrong.append(f"record {key!r}: {value!r} was read at {call.ended:.4f}, before it was written")
    owners: dict[int, str] = {}
    for value, version in versions.items():
        if owners.setdefault(version, value) != value:
            wrong.append(f"record {key!r}: version {version} belongs to both {owners[version]!r} and {value!r} (I2)")
    return versions


def _in_real_time(key: str, writes: Sequence[Call], reads: Sequence[Call], versions: dict[str, int]) -> list[str]:
    """Check that a call which starts after a reply reads at least that version, or writes a higher one."""
    wrong = []
    # A write without a reply took effect no later than the first read that saw it.
    seen = [(read.ended, read.found["version"], read) for read in reads]
    seen += [(write.ended, write.found["version"], write) for write in writes if write.result == "ok"]
    asked = [(read.began, read.found["version"], read) for read in reads]
    asked += [
        (write.began, versions[write.about["value"]], write) for write in writes if write.about["value"] in versions
    ]
    answers = sorted(seen, key=lambda entry: entry[0])
    newest, by, position = 0, "nobody", 0
    for began, version, call in sorted(asked, key=lambda entry: entry[0]):
        while position < len(answers) and answers[position][0] < began:
            if answers[position][1] > newest:
                newest, by = answers[position][1], answers[position][2].process
            position += 1
        if version < newest or (call.op == "put" and version == newest):
            wrong.append(
                f"record {key!r}: the {call.op} of {call.process} at {began:.4f} had version {version}, "
                f"but {by} had already received version {newest}"
            )
    return wrong


def _tokens_increase(key: str, writes: Sequence[Call], versions: dict[str, int]) -> list[str]:
    """Check I10: under a single-holder lease, a former holder never overwrites its successor's write."""
    wrong = []
    order = [(versions[write.about["value"]], write) for write in _known(writes, versions)]
    largest = 0
    for version, write in sorted(order, key=lambda entry: entry[0]):
        token = write.about["token"]
        if token < largest:
            wrong.append(
                f"record {key!r}: {write.process} wrote version {version} under token {token}, "
                f"after a write under token {largest} (I10)"
            )
        largest = max(largest, token)
    return wrong


def _expected(key: str, writes: Sequence[Call], versions: dict[str, int]) -> list[str]:
    """Check that no other write came between the version that a write expected and the version it created."""
    wrong = []
    every = sorted(versions.values())
    for write in _known(writes, versions):
        expected, version = write.about["expected"], versions[write.about["value"]]
        if expected is None:
            continue
        between = [other for other in every if expected < other < version]
        if between:
            wrong.append(
                f"record {key!r}: {write.process} expected version {expected} and wrote {version} over {between}"
            )
    return wrong


def _known(writes: Sequence[Call], versions: dict[str, int]) -> list[Call]:
    return [write for write in writes if write.about["value"] in versions]
