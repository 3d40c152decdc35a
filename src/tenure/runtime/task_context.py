"""Finds the context of an asyncio task, which tells which call has started it."""

from __future__ import annotations

import asyncio
import gc
import sys
from contextvars import Context
from typing import Any


def context_of(task: asyncio.Task[Any]) -> Context:
    if sys.version_info >= (3, 12):
        return task.get_context()
    # A task that is written in Python has this attribute. The one in C only shows its context to the garbage collector.
    candidates = (getattr(task, "_context", None), *gc.get_referents(task))
    return next((each for each in candidates if type(each) is Context), Context())
