"""Restores the default handling of SIGTERM in processes that a job's code forks.

A forked child would otherwise inherit the handler of the web server or main loop, and survive the SIGTERM with which
``multiprocessing`` stops it. The job would then wait forever, for example at the end of a ``with Pool()`` block.
"""

from __future__ import annotations

import functools
import os
import signal
import threading
from typing import Final

from tenure.observe.jobs import current_call


class _ForkState(threading.local):
    # The thread's signal mask from before the fork, or None if the child keeps the handler.
    mask: set[int] | None = None


_fork: Final = _ForkState()


@functools.cache
def reset_sigterm_in_children() -> None:
    """Register the fork hooks. Later calls have no effect."""
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset)


def _block() -> None:
    # Block the signal during the fork, because the parent may send it before the child has reset its handler.
    if _fork.mask is None and current_call.get() is not None and callable(signal.getsignal(signal.SIGTERM)):
        _fork.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock() -> None:
    mask, _fork.mask = _fork.mask, None
    if mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset() -> None:
    if _fork.mask is not None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        # The wakeup socket is shared, so the parent's event loop would take the child's signals for its own.
        signal.set_wakeup_fd(-1)
        _unblock()
