"""Uses most features, and prints what tenure's threads did outside ``delaying_forks`` that could break a forked child.

Usage: ``program_fork_hazards.py URL``, or ``program_fork_hazards.py NAMES [CERT KEY CA]`` for a managed Raft group.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
from types import FrameType
from typing import Any

import tenure
from tenure.runtime import forks
from tenure.runtime.threads import DaemonThread

WITHIN_S = 60.0
# These keep the GIL, or only use the keys of one connection. Any other function of OpenSSL counts as a hazard.
HARMLESS = {
    *("read", "write", "shutdown", "getpeercert", "get_channel_binding"),
    *("openssl_sha256", "digest", "hexdigest", "update", "compare_digest"),
}
hazards: set[str] = set()
guarded: set[str] = set()


def note(what: str) -> None:
    thread = threading.current_thread()
    if isinstance(thread, DaemonThread):
        if any(block.thread == thread.ident for block in list(forks._delays.get().blocks.values())):
            guarded.add(what)
        else:
            hazards.add(f"{what} on {thread.name}")


class ImportRecorder:
    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> None:
        note(f"import {name}")


def record_call(frame: FrameType, event: str, function: Any) -> None:
    if event == "c_call":
        module = function.__module__ or type(function.__self__).__module__
        is_openssl = module in ("_ssl", "ssl", "_hashlib")
        if (is_openssl and function.__name__ not in HARMLESS) or function.__name__ == "getaddrinfo":
            note(function.__name__)


def use(coordinator: tenure.Coordinator) -> None:
    has_led = threading.Event()
    has_served = threading.Event()
    has_ticked = threading.Event()

    @tenure.leader(coordinator, "leader", pause=1, timeout=WITHIN_S)
    def lead() -> None:
        has_led.set()

    @tenure.scheduled(coordinator, "schedule", every=1)
    def tick(when: object) -> None:
        has_ticked.set()

    supervisor = tenure.Supervisor(coordinator, lambda: ["a"], lambda key: has_served.set())
    with lead, tick, supervisor:
        assert all(each.wait(WITHIN_S) for each in (has_led, has_served, has_ticked))
        coordinator.problems()


async def connect_from_asyncio(target: str, access: dict[str, Any]) -> None:
    async with tenure.aio.connect(target, timeout=WITHIN_S, **access) as coordinator:
        await coordinator.problems()


def main(target: str, *files: str) -> None:
    sys.meta_path.insert(0, ImportRecorder)
    threading.setprofile(record_call)
    if "://" in target:
        asyncio.run(connect_from_asyncio(target, {}))
        with tenure.connect(target, timeout=WITHIN_S, wait=False) as coordinator:
            use(coordinator)
    else:
        access: dict[str, Any] = {"secret": "s" * 32, "tls": tenure.cluster.Tls(*files) if files else None}
        with contextlib.ExitStack() as stack:
            for name in target.split(","):
                listen = name.replace("localhost", "127.0.0.1")
                coordinator = asyncio.run(tenure.aio.join(listen, discover=target, **access)).blocking
                stack.callback(coordinator.close, limit=0)
            use(coordinator)
            asyncio.run(connect_from_asyncio(target, access))
        assert {"do_handshake", "getaddrinfo", "import pysyncobj"} <= guarded, "the recording does not work"
    sys.stdout.write("\n".join(sorted(hazards)))


if __name__ == "__main__":
    main(*sys.argv[1:])
