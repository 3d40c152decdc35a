"""Candidates as the bytes that are sent."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from tenure.cluster.client.replies import Reply, number
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.limits import CANDIDATE_INFO_MAX_BYTES
from tenure.core import arguments
from tenure.core.candidates import CandidateInfo, Candidates
from tenure.core.errors import UsageError


class EncodedCandidate(NamedTuple):
    """A checked candidate, as it is sent."""

    node_id: bytes
    info: bytes


def encoded(candidate: CandidateInfo, *unique: bytes) -> EncodedCandidate:
    """Encode what a candidate says of itself, and perhaps an id that makes this registration unique. Raises UsageError."""
    info = pack([float(candidate.weight), candidate.rank, arguments.metadata(candidate.metadata), *unique])
    if len(info) > CANDIDATE_INFO_MAX_BYTES:
        raise UsageError(
            f"weight, rank and metadata have {len(info)} bytes", f"keep them within {CANDIDATE_INFO_MAX_BYTES} bytes"
        )
    return EncodedCandidate(arguments.node_id(candidate.node_id), info)


class Look(NamedTuple):
    """A view of the candidates, and: seconds until the name is free, seconds until the group grants leases again after a restore, and the
    number of the newest event. 0 seconds mean now.
    """

    view: Candidates
    free_in: float
    grants_in: float
    event: int


def read_look(name: str, reply: Reply) -> Look:
    """Raises ValueError if the reply is malformed."""
    infos = tuple(map(_read_candidate, reply[7]))
    view = Candidates(name, number(reply, 2), number(reply, 1) / 1000, number(reply, 3), infos)
    return Look(view, number(reply, 4) / 1000, number(reply, 5) / 1000, number(reply, 6))


def _read_candidate(row: Any) -> CandidateInfo:
    if type(row) is not list or len(row) != 7 or type(row[0]) is not bytes or type(row[1]) is not bytes:
        raise ValueError("not a candidate")
    weight, rank, metadata = _read_words(row[1])
    started, completed = (None if row[at] is None else number(row, at) / 1000 for at in (3, 4))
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
    )


def _read_words(info: bytes) -> tuple[float, int, Mapping[str, Any]]:
    """Read what ``encoded`` made. Bytes of another origin read as a weight that no strategy elects, so that the other candidates stay
    visible.
    """
    try:
        weight, rank, metadata, *_ = unpack(info)
    except (ValueError, TypeError):
        return math.nan, 0, {}
    if type(weight) is not float or type(rank) is not int or type(metadata) is not bytes:
        return math.nan, 0, {}
    return weight, rank, arguments.read_metadata(metadata)
