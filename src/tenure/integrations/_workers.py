"""Finds the worker process of a web server that loads the application first and forks afterwards."""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any

from tenure.core.errors import UsageError


def in_each_worker(start: Callable[[], object]) -> None:
    """Call ``start`` now. In the master process of uWSGI or gunicorn, call it in each worker instead.

    A thread of the master may hold a lock while the master forks. The worker would wait for that lock for ever.
    """
    for module, kind, function in (
        ("gunicorn.app.base", "BaseApplication", "wsgi"),
        ("gunicorn.arbiter", "Arbiter", "spawn_worker"),
    ):
        if module in sys.modules and not hasattr(getattr(sys.modules[module], kind, None), function):
            raise UsageError(
                "tenure does not know this release of gunicorn", "update tenure, or install an older gunicorn"
            )
    uwsgi: Any = sys.modules.get("uwsgi")
    if hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == 0:
        _after_fork_of_uwsgi(uwsgi, start)
    elif _in_master_of_gunicorn():
        _after_fork_of_gunicorn(start)
    else:
        start()


def _in_master_of_gunicorn() -> bool:
    """``--preload`` loads the application in ``wsgi``. ``--check-config`` loads it in ``run``, and never forks a worker."""
    in_gunicorn = caller("gunicorn.app.base", "wsgi") or caller("gunicorn.app.base", "run")
    return in_gunicorn is not None and caller("gunicorn.arbiter", "spawn_worker") is None


def _after_fork_of_uwsgi(uwsgi: Any, start: Callable[[], object]) -> None:
    earlier = None

    def forked() -> None:
        if earlier is not None:
            earlier()
        # Mules and spoolers have no number.
        if uwsgi.worker_id() > 0:
            start()

    try:
        # It replaces uWSGI's one hook when it is imported, which the application may do later.
        from uwsgidecorators import postfork
    except Exception:
        # It is not installed, or there is no master process.
        earlier = getattr(uwsgi, "post_fork_hook", None)
        uwsgi.post_fork_hook = forked
    else:
        postfork(forked)


def _after_fork_of_gunicorn(start: Callable[[], object]) -> None:
    master = os.getpid()

    def forked() -> None:
        spawning = caller("gunicorn.arbiter", "spawn_worker")
        if spawning is None or os.getppid() != master:
            return
        # The worker has yet to change its user. The hook is set here because the master reads its settings again at each HUP.
        config = spawning.f_locals["self"].cfg
        earlier = config.post_worker_init
        config.set("post_worker_init", lambda worker: (earlier(worker), start()))

    os.register_at_fork(after_in_child=forked)


def caller(module: str, function: str) -> FrameType | None:
    """The frame of that function, if it is among the callers. Servers and commands do not say otherwise why they load an application."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return next(
        (frame for frame in frames if frame.f_code.co_name == function and frame.f_globals.get("__name__") == module),
        None,
    )
