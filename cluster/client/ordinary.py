"""Puts the compiled form of an ordinary acquisition and release into a client (docs/architecture.md, Two forms of one step)."""

from __future__ import annotations

import asyncio
import copy
from _thread import allocate_lock
from typing import Final

from tenure.cluster._client import Known, OrdinaryCalls
from tenure.cluster._wire import is_valid_name
from tenure.cluster.client import acquire, arguments, connection, held_leases, lease_requests, lease_state, results
from tenure.cluster.client.acquire import AcquireRequest, Phase
from tenure.cluster.client.client import Client
from tenure.cluster.client.connection import NodeConnection
from tenure.cluster.client.dispatcher import ASK_TIMEOUT_MIN_S, IN_FLIGHT_MAX, Dispatcher
from tenure.cluster.client.held_leases import HeldLeases
from tenure.cluster.client.leader_link import LeaderLink
from tenure.cluster.client.lease_requests import ReleaseRequest
from tenure.cluster.client.lease_state import LeaseState
from tenure.cluster.client.request import RequestState
from tenure.cluster.client.results import Awaited, ThreadWaiter
from tenure.cluster.errors import LossReason
from tenure.cluster.platform.compiled import Reference
from tenure.cluster.protocol.codes import Outcome
from tenure.cluster.protocol.limits import CLOCK_DRIFT

COMPILED: Final = Reference({
    Client: ("acquisition", "run", "release", "begin_release", "check_open", "check_blocking"),
    Dispatcher: ("start", "ask", "_answered", "_ensure_watched", "replied", "chunk_done", "ensure_beat", "wake_soon", "new_id"),
    NodeConnection: ("ask", "send_soon", "received", "_take"),
    LeaderLink: ("awake", "replied"),
    AcquireRequest: ("__init__", "ask", "_set_limit", "operation", "settles", "on_reply", "_granted", "_hand_over", "_deliver"),
    ReleaseRequest: ("__init__", "ask", "operation", "settles", "on_reply"),
    HeldLeases: ("add", "remove"),
    LeaseState: ("__init__", "over", "give_back"),
    Awaited: ("finish",),
    ThreadWaiter: ("__init__", "finish", "wait", "patience"),
})
"""Functions that ``OrdinaryCalls`` also contains, for a request with which all is ordinary."""

_KNOWN: Final = Known(
    AcquireRequest=AcquireRequest,
    AcquireSpec=arguments.AcquireSpec,
    ReleaseRequest=ReleaseRequest,
    LeaseState=LeaseState,
    ThreadWaiter=ThreadWaiter,
    Outcome=Outcome,
    allocate_lock=allocate_lock,
    checked_numbers=arguments.checked_numbers,
    is_valid_name=is_valid_name,
    running_loop=asyncio._get_running_loop,
    numbers=connection.asked_numbers,
    grant_logger=held_leases.logger,
    release_logger=lease_requests.logger,
    ASKED=RequestState.ASKED,
    DONE=RequestState.DONE,
    WAITING=Phase.WAITING,
    DELIVERED=Phase.DELIVERED,
    RELEASED=LossReason.RELEASED,
    REVOKED=LossReason.REVOKED,
    ALIVE_CHECK_S=results.ALIVE_CHECK_S,
    ASK_TIMEOUT_MIN_S=ASK_TIMEOUT_MIN_S,
    ASK_WITHIN_MS=connection.ASK_WITHIN_MS,
    ASKED_MAX=connection.ASKED_MAX,
    ASKED_MAX_BYTES=connection.ASKED_MAX_BYTES,
    CLOCK_DRIFT=CLOCK_DRIFT,
    IN_FLIGHT_MAX=IN_FLIGHT_MAX,
    LATE_TIMER_MIN_S=held_leases.LATE_TIMER_MIN_S,
    MARGIN_S=lease_state.MARGIN_S,
    STALE_SHARE=acquire.STALE_SHARE,
)


def use_compiled_form(client: Client) -> None:
    """Call this before the client connects. It does nothing if a test has replaced one of the functions."""
    dispatcher = client.dispatcher
    if COMPILED.describes(client):
        # A copy: the I/O thread keeps the compiled form, and a client that nobody has must end.
        ordinary = client.ordinary = OrdinaryCalls(copy.copy(client), _KNOWN)
        dispatcher.link.receive = ordinary.receive
        vars(dispatcher).update(start=ordinary.start)
        vars(client).update({verb: getattr(ordinary, verb) for verb in ("acquisition", "run", "release", "begin_release")})
