"""Keeps trying to connect to one peer until it succeeds."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from tenure.cluster.net.handshake import ROUTINE_CODES, Refused
from tenure.cluster.net.handshake_stream import HandshakeStream
from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.limits import HANDSHAKE_TIMEOUT_S
from tenure.runtime import logs
from tenure.runtime.address import Address
from tenure.runtime.backoff import doubled
from tenure.runtime.env import Timer
from tenure.runtime.errors import UsageError

RETRY_MIN_S: Final = 0.05
RETRY_MAX_S: Final = 1.0
DIAL_TIMEOUT_S: Final = 3.0

logger = logs.Logger(__name__)


class Dialer:
    """Makes one connection attempt at a time, with randomized backoff between attempts.

    ``refused`` is the reason why either side rejected the last handshake. It is None if the peer is connected or did
    not respond.
    """

    def __init__(self, env: Env, peer: str, make: Callable[[Dialer], HandshakeStream]) -> None:
        """``make`` creates the handshake for each attempt, and may raise UsageError.

        The handshake's ``on_failed`` callback must call ``failed``.
        """
        self._env = env
        self.peer = peer
        self.address = Address.parse(peer, what="peer")
        self._make = make
        self._misses = 0
        self.refused: Refused | None = None
        self._problem = ""
        self._timer: Timer | None = None
        self._task: asyncio.Task[None] | None = None
        self._pending: HandshakeStream | None = None

    def arm(self, delay_s: float) -> None:
        """Dial after ``delay_s`` seconds, unless an attempt is already running or scheduled."""
        if self._timer is None and self._pending is None:
            self._timer = self._env.call_later(delay_s, self._call)

    def rest(self, *, reached: bool) -> None:
        """Stop dialing until ``arm`` is called.

        Pass ``reached=True`` if the peer is connected. This resets the backoff, and the next failure is logged again.
        """
        timer = self._timer
        task = self._task
        pending = self._pending
        self._timer = self._task = self._pending = None
        if reached:
            self._misses = 0
            self._problem = ""
            self.refused = None
        if timer is not None:
            timer.cancel()
        if task is not None and pending is not None and not pending.connected:
            # Cancel only a task that has not connected. A connected one is about to finish, and cancelling it could
            # leak the socket.
            task.cancel()
        if pending is not None:
            pending.close("no longer needed", abort=True)

    def failed(self, pending: HandshakeStream) -> None:
        """Handle a connection that closed before its handshake was complete."""
        if pending is not self._pending:
            return
        self.refused = None
        if (refused := pending.refused) is None:
            self._attempt_failed("peer.unreachable", f"during the handshake: {pending.reason}")
        elif refused.code in ROUTINE_CODES:
            self._attempt_failed("", "")
        else:
            self.refused = refused
            self._attempt_failed("handshake.refused", f"{refused.text} hint={refused.hint}", refused)

    def _call(self) -> None:
        self._timer = None
        try:
            self._pending = self._make(self)
        except UsageError as error:
            self._attempt_failed("peer.invalid_address", str(error))
            return
        self._task = self._env.spawn(self._dial(self._pending), f"dial {self.peer}")

    async def _dial(self, pending: HandshakeStream) -> None:
        try:
            await self._env.dial(self.address, pending.protocol, DIAL_TIMEOUT_S)
        except asyncio.TimeoutError:
            self._unreachable(pending, f"the connection timed out after {DIAL_TIMEOUT_S:g} s")
        except OSError as error:
            self._unreachable(pending, str(error))
        else:
            if pending is self._pending:
                self._task = None
                self._timer = self._env.call_later(HANDSHAKE_TIMEOUT_S, self._on_handshake_timeout, pending)

    def _on_handshake_timeout(self, pending: HandshakeStream) -> None:
        self._timer = None
        pending.close(f"no handshake within {HANDSHAKE_TIMEOUT_S:g} s")

    def _unreachable(self, pending: HandshakeStream, reason: str) -> None:
        if pending is self._pending:
            self.refused = None
            self._attempt_failed("peer.unreachable", reason)
        pending.close(reason, abort=True)

    def _attempt_failed(self, event: str, reason: str, refused: Refused | None = None) -> None:
        """Schedule the next attempt, and log the reason if it differs from the previous one."""
        self._task = self._pending = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if reason and reason != self._problem:
            level = logging.INFO if event == "peer.unreachable" else logging.WARNING
            level, code = (level, "-") if refused is None else (refused.log_level, refused.code)
            logger.log(level, "%s peer=%s code=%s reason=%s", event, self.peer, code, reason)
        self._problem = reason or self._problem
        longest = doubled(RETRY_MIN_S, times=self._misses, max_s=RETRY_MAX_S)
        self._misses += 1
        self.arm(self._env.random.uniform(RETRY_MIN_S, longest))
