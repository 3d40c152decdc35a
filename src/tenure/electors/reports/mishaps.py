"""What happens to an error while a report is made: it is logged or put into words, and never raised.

An unexpected error is also published as a problem of the election. The health check knows only what is reported, so
such an error would otherwise hide every other problem. An example is a hash function that Python refuses in FIPS mode.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from tenure.electors.reports import records as reports
from tenure.runtime import logs
from tenure.runtime.call_loop import CallLoop
from tenure.runtime.errors import OUTAGE, CoordinationError
from tenure.runtime.masking import describe, error_text

logger = logs.Logger(__name__)


def spawn_logged(loop: CallLoop, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Start a task whose unexpected error is logged."""
    task = loop.spawn(work, "tenure elections")
    task.add_done_callback(_log_crash)
    return task


def _log_crash(task: asyncio.Task[None]) -> None:
    try:
        if not task.cancelled():
            task.result()
    except Exception:
        logger.exception("election.publish_crashed")


def log_not_published(error: CoordinationError) -> None:
    """Log a failed write. An outage is only a debug message, because the backend already warns of it."""
    if isinstance(error, OUTAGE):
        logger.debug("election.publish_failed error=%s", error)
    else:
        logger.warning_once(
            "election.report_refused error=%s hint=the health check may miss problems of elections", error
        )


def bug_warning(error: Exception) -> str:
    logger.error("election.publish_crashed", exc_info=error)
    advice = "Other problems may go unnoticed. Please report this bug, with the traceback in the log."
    return f"tenure cannot report on this work, because of {error_message(error)}. {advice}"


def error_message(error: BaseException, about: str = "") -> str:
    return error_text(about + describe(error).removesuffix(": "), reports.MESSAGE_MAX_CHARACTERS)
