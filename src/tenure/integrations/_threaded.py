"""For frameworks without a lifespan: the work runs in an event loop on a thread of its own."""

from __future__ import annotations

import asyncio
import concurrent.futures
import concurrent.futures.thread  # Its exit handler must be older than ours, so that it runs later.
import logging
import os
import sys
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final

from tenure._serve import serve
from tenure.core.errors import UsageError
from tenure.core.runtime.forks import PerProcess
from tenure.core.runtime.thread_pool import DaemonExecutor
from tenure.integrations._application import Application
from tenure.integrations._environment import check, excluded_names, run_command
from tenure.integrations._workers import in_each_worker

# After the work has stopped, the event loop gets this long to end. Calls that were given up can keep it from ever doing so.
LOOP_END_S: Final = 3.0


class _Runner:
    """Starts and stops an application's work in this process, once.

    Attributes:
        hangs: its work has stopped, but a call that was given up is still running on a thread that Python would wait for.
    """

    def __init__(self, application: Application) -> None:
        self._application = application
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._stop: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._stopped = threading.Event()
        self.hangs = False

    def start(self) -> None:
        """Return when the work has started. Idempotent. Raises what opening the coordinator raises."""
        with self._lock:
            if self._thread is not None:
                return
            began: concurrent.futures.Future[None] = concurrent.futures.Future()
            self._stop, self._stopped = concurrent.futures.Future(), threading.Event()
            thread = threading.Thread(
                target=lambda: asyncio.run(self._run(began)), name="tenure application", daemon=True
            )
            thread.start()
            began.result()
            self._thread = thread

    async def _run(self, began: concurrent.futures.Future[None]) -> None:
        asyncio.get_running_loop().set_default_executor(DaemonExecutor("tenure to_thread"))
        try:
            async with self._application._connected(), self._application._working():
                began.set_result(None)
                await asyncio.wrap_future(self._stop)
        except BaseException as error:
            if began.done():
                raise
            began.set_exception(error)
        finally:
            self._stopped.set()

    def close(self) -> None:
        """Return when what runs has ended. Idempotent."""
        with self._lock:
            if self._thread is not None:
                if not self._stop.done():
                    self._stop.set_result(None)
                self._stopped.wait()
                self._thread.join(LOOP_END_S)
                self.hangs, self._thread = self._thread.is_alive(), None


class ThreadedApplication(Application):
    """An application whose work runs in the workers of a web server, or in a process of its own."""

    def __init__(self) -> None:
        super().__init__()
        self._runners = PerProcess(self._new_runner)

    def _new_runner(self) -> _Runner:
        # Handlers of ``atexit`` come too late: by then a function could use no thread pool, and start no thread.
        register: Any = vars(threading)["_register_atexit"]
        register(self._stop)
        return _Runner(self)

    def _start(self) -> None:
        # Also without work, so that work which is declared too late is refused.
        self._runners.get().start()

    def _stop(self) -> None:
        if (runner := self._runners.peek()) is not None:
            runner.close()

    def _start_in_each_worker(self) -> None:
        # uWSGI would only print an error that comes after the fork.
        check(self._settings())
        in_each_worker(self._start)

    def _starting_at_first_request(self, wsgi_application: Callable[..., object]) -> Callable[..., object]:
        """For a framework's own commands, most of which load the application without serving it."""

        def start_and_answer(*request: object) -> object:
            self._start()
            return wsgi_application(*request)

        return start_and_answer

    def _command(self, words: Sequence[str], prog: str) -> int:
        """``work``, or any command of ``tenure`` with the application's settings. Returns the exit status."""
        if not words or words[0] != "work":
            if not words or words[0] in ("-h", "--help", "help"):
                sys.stdout.write(
                    f"{prog} work [--only NAME ...] [--exclude NAME ...]: do this application's work until TERM or Ctrl-C\n\n"
                )
            return run_command(self._settings(), words, prog)
        self._excluded = excluded_names(self._names, words[1:], f"{prog} work")
        if not self._names:
            raise UsageError(
                "this application has no job, schedule or leader",
                "declare one in a module that it imports at its start",
            )
        check(self._settings())
        names = [name for name in self._names if name not in self._excluded]
        sys.stderr.write(f"tenure: working on {', '.join(names)}\n")
        serve(runner := self._runners.get())
        if runner.hangs:
            sys.stderr.write("tenure: exiting without waiting for calls that timed out or were cancelled\n")
            logging.shutdown()
            sys.stdout.flush()
            os._exit(0)
        return 0
