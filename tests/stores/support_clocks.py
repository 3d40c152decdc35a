"""A second machine whose clock is ahead, with a script and the store's local agent on it."""

from __future__ import annotations

import contextlib
import os
import ssl
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from email.utils import formatdate, parsedate_to_datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

import tenure
from tests.cluster.faults.support_machine import forget_faketime, wall_clock

SCRIPT = Path(__file__).with_name("program_script.py")


class Machine:
    """libfaketime shifts the clock of its scripts. That has no effect on Go, so a proxy shifts the agent's ``Date``."""

    def __init__(self, directory: Path) -> None:
        clock = wall_clock(directory / "clock")
        if isinstance(clock, str):
            pytest.skip(clock)
        self._clock = clock
        self.ahead_s = 0

    def gets_lease(self, url: str, ahead_s: int, **environ: str) -> bool:
        """Set the clock, and run a script that dies with the lease if it gets it."""
        self.ahead_s = ahead_s
        self._clock.set(ahead_s)
        environ = {**os.environ, **self._clock.environ, **environ}
        with subprocess.Popen([sys.executable, SCRIPT, url], env=environ, stdout=subprocess.PIPE) as script:
            printed, _ = script.communicate()
        forget_faketime(script.pid)
        return {b"acquired": True, b"refused": False}[printed]

    @contextlib.contextmanager
    def hosting(self, agent: str, authority: str | None = None) -> Iterator[str]:
        """Yield an address at which the HTTP server ``agent`` answers with this machine's time."""
        machine = self
        context = ssl.create_default_context(cafile=authority)

        class Proxy(BaseHTTPRequestHandler):
            def forward(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0))) or None
                request = urllib.request.Request(agent + self.path, body, dict(self.headers), method=self.command)
                try:
                    reply = urllib.request.urlopen(request, timeout=30, context=context)
                except urllib.error.HTTPError as error:
                    reply = error
                # The script may have exited.
                with reply, contextlib.suppress(ConnectionError):
                    now = parsedate_to_datetime(reply.headers["Date"]).timestamp() + machine.ahead_s
                    self.send_response_only(reply.status)
                    self.send_header("Date", formatdate(now, usegmt=True))
                    self.end_headers()
                    self.wfile.write(reply.read())

            do_GET = do_PUT = do_POST = do_DELETE = forward

        with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
            threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
            try:
                yield f"127.0.0.1:{proxy.server_port}"
            finally:
                proxy.shutdown()


def check_one_holder(coordinator: tenure.Coordinator, gets_lease: Callable[[int], bool]) -> None:
    """Check a store whose clock is that of the caller's machine. ``gets_lease`` takes how far that is ahead."""
    with tenure.Lock(coordinator, "job", lease_time=10):
        assert not gets_lease(15)
        assert not gets_lease(280)
    assert gets_lease(15)
