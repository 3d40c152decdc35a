"""Creates every kind of elector at import time and then forks. Each child uses them all and competes for one lease.

Usage: ``program_forks ENDPOINTS FORK OPENER STATE``, or as a WSGI application with the arguments in
``FORKS_ARGUMENTS``.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import os
import sys
import threading
from collections.abc import Callable
from typing import Any

import tenure
import tenure.electors
import tenure.observe
from tenure.observe.history import History, MemorySink

ENDPOINTS, FORK, OPENER, STATE = os.environ.get("FORKS_ARGUMENTS", "").split() or sys.argv[1:]
OPENERS: dict[str, Callable[[], tenure.Coordinator]] = {
    "connect": lambda: tenure.connect(ENDPOINTS),
    "join": lambda: tenure.join(ENDPOINTS, single=True, data_dir="data"),
}
OPTIONS = tenure.ElectionOptions(wait_time=0, min_lease_time=50)

coordinator = OPENERS[OPENER]()
sink = MemorySink()
history = History(sink)
elector = tenure.LeaderElector(coordinator, OPTIONS, listeners=[history, tenure.observe.ElectionListener()])
threads = tenure.electors.ThreadLeaderElector(coordinator)
strategic = tenure.StrategicLeaderElector(coordinator, tenure.ElectionOptions(wait_time=20), claim_timeout=0)
limit = tenure.Limit(coordinator, "limit", 8)
latch = tenure.LeaderLatch(coordinator, "latch", max_leaders=8)
records = coordinator.records
threads_at_import = threading.active_count()
held = None
pipe = None
if STATE == "busy":
    held = coordinator.acquire("parent", auto_extend=True)
    assert threads.run_if_leader("warm", int).result() == strategic.run_if_leader("strategic", int) == 0
    if FORK != "python":
        # A fork from C does not reset the GIL, so the child hangs if another thread was waiting for it. Keep the I/O
        # thread in a system call until the pipe is drained.
        pipe, writer = os.pipe()
        coordinator._backend.loop.post(os.write, writer, bytes(1 << 21))
        os.read(pipe, 1)
        coordinator._backend.loop.post(os.write, writer, b"\n")


def work() -> dict[str, Any]:
    own = f"own/{os.getpid()}"
    with limit, latch:
        assert latch.wait(20)
    assert threads.run_if_leader(own, int).result(20) == strategic.run_if_leader("strategic", int) == 0
    assert asyncio.run(coordinator.aio.state(own)).status == "free"
    assert elector.run_if_leader(own, int) == 0
    records.put(own, b"")
    token = elector.run_if_leader("job", lambda: tenure.assert_leader().token)
    assert history.flush()
    assert sink.runs(own)
    return {
        "token": token,
        "node_ids": [coordinator.node_id, strategic.node_id],
        "parents": held and [held.confidence, held.lost.reason, held.remaining()],
        "threads_at_import": threads_at_import,
    }


def application(environ: object, start_response: Callable[..., object]) -> list[bytes]:
    start_response("200 OK", [])
    return [b""]


def report() -> None:
    os.write(1, f"report {json.dumps(work())}\n".encode())


if FORK == "uwsgi":
    sys.modules["uwsgi"].post_fork_hook = report  # type: ignore[attr-defined]
else:
    children = []
    for _ in range(2):
        if not (child := os.fork() if FORK == "python" else ctypes.PyDLL(None).fork()):
            report()
            sys.exit()
        children.append(child)
    if pipe is not None:
        with open(pipe, "rb") as reader:
            reader.readline()
    assert [os.waitpid(child, 0)[1] for child in children] == [0, 0]
    if held is not None:
        held.verify()
    assert elector.run_if_leader("after", int) == 0
    coordinator.close(limit=0)
