"""Raises an exception at a chosen point in tenure's code, as a signal handler would."""

from __future__ import annotations

import gc
import opcode
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import tenure

TENURE = str(Path(tenure.__file__).parent)
CORE = (f"{TENURE}/core", f"{TENURE}/runtime")
# Python checks for signals on function entry, after a call and at the end of a loop iteration. These sets list the
# relevant opcodes of all supported Python versions.
CALLS = frozenset(("CALL", "CALL_KW", "CALL_FUNCTION", "CALL_FUNCTION_KW", "CALL_FUNCTION_EX", "CALL_METHOD"))
LOOPS = frozenset(("JUMP_BACKWARD", "JUMP_ABSOLUTE"))


class Interrupter:
    """A trace function that raises ``error`` before a chosen bytecode instruction.

    Args:
        at: the position of the instruction to interrupt, counting from 1.
        sources: path prefixes of the files whose instructions are counted.
        anywhere: whether to count every instruction, or only those where Python checks for signals.
    """

    def __init__(self, at: int, sources: tuple[str, ...], *, anywhere: bool, error: type[BaseException]) -> None:
        self._left = at
        self._error = error
        self._sources = sources
        self._anywhere = anywhere
        # Keyed by ``id(frame)``, because a reference to the frame would keep its local variables alive.
        self._before: dict[int, str] = {}
        self.where = ""

    def __call__(self, frame: FrameType, event: str, argument: Any) -> Any:
        # Python ignores exceptions from ``__del__``, interrupts included. An event loop only logs those from a
        # future's callback, so interrupting ours has the same effect as interrupting that of ``asyncio.wait``.
        if not frame.f_code.co_filename.startswith(self._sources) or frame.f_code.co_name in (
            "__del__",
            "_wake_parent",
        ):
            return None
        frame.f_trace_opcodes = True
        if event == "call":
            self._before[id(frame)] = ""
        # An instruction without a line only passes an exception on, as when Python closes an unfinished generator.
        if event == "opcode" and frame.f_lineno is not None and (self._may_interrupt(frame) or self._anywhere):
            self._left -= 1
            if self._left == 0:
                self.where = f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno} {frame.f_code.co_name}"
                raise self._error
        return self

    def _may_interrupt(self, frame: FrameType) -> bool:
        instruction = opcode.opname[frame.f_code.co_code[frame.f_lasti]]
        before = self._before[id(frame)]
        self._before[id(frame)] = instruction
        # Python does not check for signals between a call and the ``return`` of its value.
        return not before or instruction == "RESUME" or (before in CALLS | LOOPS and instruction != "RETURN_VALUE")


def interrupted_at(
    at: int,
    run: Callable[[], object],
    sources: tuple[str, ...] = (TENURE,),
    *,
    anywhere: bool = True,
    error: type[BaseException] = KeyboardInterrupt,
) -> str:
    """Call ``run`` with one injected interrupt, and return its location, or ``""`` if ``run`` finished first."""
    interrupter = Interrupter(at, sources, anywhere=anywhere, error=error)
    before = sys.gettrace()
    # Python 3.12 only traces opcodes if some frame enabled this before ``sys.settrace`` was called.
    sys._getframe().f_trace_opcodes = True
    # A collection could run the finalizers of earlier tests, which cannot pass an interrupt on.
    collects = gc.isenabled()
    gc.disable()
    sys.settrace(interrupter)
    try:
        # An interrupt inside an ``except`` block can leave ``sys.exc_info()`` set forever. Running in a generator
        # prevents that from leaking, because a generator has its own exception state.
        next(run() for _ in range(1))
    except error:
        pass
    else:
        assert not interrupter.where or error is KeyboardInterrupt, f"the error was swallowed at {interrupter.where}"
    finally:
        sys.settrace(before)
        if collects:
            gc.enable()
    assert sys.exc_info()[1] is None, f"an interrupt at {interrupter.where} would become the context of later errors"
    return interrupter.where


def is_free(coordinator: Any) -> bool:
    state = coordinator.state("job", consistent=True)
    return (state.leader, state.waiters) == (None, 0)


class TimeLimitError(ValueError, TypeError, LookupError, RuntimeError):
    """An exception raised by a signal handler, like Celery's soft time limit.

    It inherits from commonly caught exception types to expose any ``except`` clause that would swallow it.
    """
