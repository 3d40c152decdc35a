"""Notices when the application's threads keep an embedded node waiting for the interpreter lock."""

from __future__ import annotations

import statistics
from typing import Final

from tenure.cluster.platform import machine
from tenure.cluster.platform.ports import Env
from tenure.cluster.replica.node import Node
from tenure.runtime import logs

logger = logs.Logger(__name__)

WINDOW_S: Final = 5.0
DELAY_MAX_S: Final = 0.004
"""A thread that wants the interpreter lock waits 5 ms for each busy one, and a request needs the lock many times."""
BUSY_SHARE: Final = 0.05
"""If the other threads use less of one core than this, the delay has another cause, such as an overloaded machine.

A container may be limited to a tenth of a core, however busy it is.
"""
WARN_EVERY_S: Final = 3600.0


class DelayMeter:
    """Takes the median lateness of a timer, and reports it as the node's ``delay_ms`` if it is too high.

    The node keeps that figure when the delay ends, so that ``tenure doctor`` can still explain a lost lease.
    """

    def __init__(self, env: Env) -> None:
        self._env = env
        self._warned_at = float("-inf")
        self._begin_window()

    def _begin_window(self) -> None:
        self._began = self._env.clock()
        self._cpu_s = machine.other_threads_cpu_s()
        self._samples: list[float] = []

    def observe(self, node: Node, late_s: float) -> None:
        self._samples.append(late_s)
        now = self._env.clock()
        if now - self._began < WINDOW_S:
            return
        delay_s = statistics.median_low(self._samples)
        is_busy = machine.other_threads_cpu_s() - self._cpu_s > BUSY_SHARE * (now - self._began)
        delayed = delay_s > DELAY_MAX_S and is_busy
        if delayed:
            node.delay_ms = round(delay_s * 1000)
        if not delayed or node.delayed_since is None:
            node.delayed_since = self._began if delayed else None
        if delayed and now - self._warned_at >= WARN_EVERY_S:
            self._warned_at = now
            logger.warning(
                "node.delayed node=%s delay_ms=%d hint=busy threads of the application slow down every lease; "
                "pass node_process=True to run the node in a process of its own",
                node.address,
                delay_s * 1000,
            )
        self._begin_window()
