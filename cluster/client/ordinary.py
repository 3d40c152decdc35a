"""Puts the compiled form of an ordinary acquisition and release into a client (docs/architecture.md, Two forms of one step)."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Final

from tenure.cluster._codec import OrdinaryCalls
from tenure.cluster.client import acquire, connection, held_leases, lease_requests
from tenure.cluster.client.acquire import AcquireRequest, Phase
from tenure.cluster.client.connection import NodeConnection
from tenure.cluster.client.dispatcher import ASK_TIMEOUT_MIN_S, IN_FLIGHT_MAX, Dispatcher
from tenure.cluster.client.held_leases import HeldLeases
from tenure.cluster.client.leader_link import LeaderLink
from tenure.cluster.client.lease_requests import ReleaseRequest
from tenure.cluster.client.lease_state import LeaseState, local_deadline
from tenure.cluster.client.request import RequestState
from tenure.cluster.client.results import Awaited, ThreadWaiter
from tenure.cluster.platform.compiled import Reference

COMPILED: Final = Reference({
    Dispatcher: ("start", "ask", "_answered", "_ensure_watched", "replied", "chunk_done", "ensure_beat", "wake_soon"),
    NodeConnection: ("ask", "received", "_take"),
    LeaderLink: ("awake", "replied"),
    AcquireRequest: ("ask", "_set_limit", "settles", "on_reply", "_granted", "_hand_over", "_deliver"),
    ReleaseRequest: ("ask", "settles", "on_reply"),
    HeldLeases: ("add",),
    Awaited: ("finish",),
    ThreadWaiter: ("finish",),
})
"""Functions that ``OrdinaryCalls`` also contains, for a request with which all is ordinary."""

_KNOWN: Final = SimpleNamespace(
    AcquireRequest=AcquireRequest,
    ReleaseRequest=ReleaseRequest,
    LeaseState=LeaseState,
    ThreadWaiter=ThreadWaiter,
    local_deadline=local_deadline,
    numbers=connection.asked_numbers,
    grant_logger=held_leases.logger,
    release_logger=lease_requests.logger,
    ASKED=RequestState.ASKED,
    DONE=RequestState.DONE,
    WAITING=Phase.WAITING,
    DELIVERED=Phase.DELIVERED,
    ASK_TIMEOUT_MIN_S=ASK_TIMEOUT_MIN_S,
    ASK_WITHIN_MS=connection.ASK_WITHIN_MS,
    ASKED_MAX=connection.ASKED_MAX,
    ASKED_MAX_BYTES=connection.ASKED_MAX_BYTES,
    IN_FLIGHT_MAX=IN_FLIGHT_MAX,
    LATE_TIMER_MIN_S=held_leases.LATE_TIMER_MIN_S,
    STALE_SHARE=acquire.STALE_SHARE,
)


def use_compiled_form(dispatcher: Dispatcher, held: HeldLeases) -> None:
    """Call this before the client connects. It does nothing if a test has replaced one of the functions."""
    if COMPILED.describes(dispatcher):
        ordinary = OrdinaryCalls(dispatcher, held, _KNOWN)
        dispatcher.start, dispatcher.link.receive = ordinary.start, ordinary.receive  # type: ignore[method-assign]
