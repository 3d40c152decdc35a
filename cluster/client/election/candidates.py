"""Encodes and decodes candidates in their wire format."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from tenure.cluster.client.replies import Reply, number
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.limits import CANDIDATE_INFO_MAX_BYTES
from tenure.core import arguments
from tenure.core.candidates import CandidateInfo, Candidates
from tenure.runtime.errors import UsageError


class EncodedCandidate(NamedTuple):
    """A validated candidate in its wire format."""

    node_id: bytes
    info: bytes


def encoded(candidate: CandidateInfo, *unique: bytes) -> EncodedCandidate:
    """Encode a candidate's weight, rank and metadata, plus an optional id that makes the registration unique.

    Raises UsageError if a value is invalid or the result is too large.
    """
    info = pack([float(candidate.weight), candidate.rank, arguments.metadata(candidate.metadata), *unique])
    if len(info) > CANDIDATE_INFO_MAX_BYTES:
        raise UsageError(
            f"the candidate's weight, rank and metadata take {len(info)} bytes",
            f"shorten the metadata; the limit is {CANDIDATE_INFO_MAX_BYTES} bytes in total",
        )
    return EncodedCandidate(arguments.node_id(candidate.node_id), info)


class CandidatePoll(NamedTuple):
    """The result of polling the candidates for a name.

    Attributes:
        view: the registered candidates.
        limits: the ``max_leaders`` of each occupied slot.
        ends_in: seconds until the first occupied slot becomes free, unless it is renewed.
        grants_in: seconds until a restored group grants leases again, or 0 if it does now.
        event: the sequence number of the latest event.
    """

    view: Candidates
    limits: list[int]
    ends_in: float
    grants_in: float
    event: int


def read_candidate_poll(name: str, reply: Reply) -> CandidatePoll:
    """Parse a CANDIDATES reply. Raises ValueError if it is malformed."""
    slots = reply[4]
    if type(slots) is not list or any(type(slot) is not list or len(slot) != 3 for slot in slots):
        raise ValueError("malformed slots")
    leaders = {slot[0] for slot in slots if type(slot[0]) is bytes}
    infos = tuple(_read_candidate(row, leaders) for row in reply[7])
    view = Candidates(name, number(reply, 2), number(reply, 1) / 1000, number(reply, 3), infos)
    ends_in = min((number(slot, 1) for slot in slots), default=0) / 1000
    return CandidatePoll(view, [number(slot, 2) for slot in slots], ends_in, number(reply, 5) / 1000, number(reply, 6))


def _read_candidate(row: Any, leaders: set[bytes]) -> CandidateInfo:
    if type(row) is not list or len(row) != 8 or type(row[0]) is not bytes or type(row[1]) is not bytes:
        raise ValueError("malformed candidate")
    weight, rank, metadata = _read_info(row[1])
    started, completed, seen = (None if row[at] is None else number(row, at) / 1000 for at in (3, 4, 7))
    return CandidateInfo(
        row[0].decode("utf-8", "replace"),
        weight,
        rank,
        metadata,
        number(row, 2) / 1000,
        started,
        completed,
        number(row, 5),
        number(row, 6),
        seen,
        row[0] in leaders,
    )


def _read_info(info: bytes) -> tuple[float, int, Mapping[str, Any]]:
    """Decode the weight, rank and metadata written by ``encoded``.

    Malformed data yields a weight of NaN, which no strategy elects. This keeps one bad registration from hiding the
    other candidates.
    """
    try:
        weight, rank, metadata, *_ = unpack(info)
    except (ValueError, TypeError):
        return math.nan, 0, {}
    if type(weight) is not float or type(rank) is not int or type(metadata) is not bytes:
        return math.nan, 0, {}
    return weight, rank, arguments.read_metadata(metadata)
