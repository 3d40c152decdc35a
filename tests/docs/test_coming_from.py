"""Run every code fragment in the "tenure" columns for lock libraries in docs/coming-from.md."""

from __future__ import annotations

import inspect
import re
import threading
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import pytest

import tenure
from tenure.electors.leadership.leader import LeaderService
from tests.docs.markdown import rows
from tests.support import eventually
from tests.support.nodes import NodeGroup

ROWS = rows("docs/coming-from.md", "## Lock libraries")
FRAGMENTS = sorted({code for _, here in ROWS for code in re.findall(r"`([^`]+)`", here)})
NODES = "a:7101,b:7101,c:7101"
OPTIONS = {*inspect.signature(tenure.Coordinator.acquire).parameters, *inspect.signature(tenure.leader_only).parameters}


def run(fragment: str, names: dict[str, Any]) -> object:
    """Run a fragment, adding the code that the table omits, such as the function below a decorator."""
    if fragment.startswith("@tenure.leader(") and "pause=" not in fragment:
        return eval(fragment[1:], names)(lambda stop: stop.wait())
    if fragment.startswith("@"):
        return eval(fragment[1:], names)(names["work"])
    if re.match(r"\w+=", fragment):
        return eval(f"coordinator.acquire(name, {fragment})", names)
    if fragment.startswith("with "):
        exec(f"{fragment} work()", names)
        return None
    return None if fragment in OPTIONS else eval(re.sub(r"^\w+ = ", "", fragment), names)


def fragment_globals(coordinator: tenure.Coordinator, stack: ExitStack) -> dict[str, Any]:
    lease = coordinator.acquire("held")
    assert lease is not None
    stack.callback(lease.release)
    return {
        **{name: getattr(tenure, name) for name in dir(tenure)},
        "work": lambda *_: "done",
        "tenure": tenure,
        "coordinator": coordinator,
        "elector": tenure.LeaderElector(coordinator),
        "control": tenure.leader(coordinator, "job", pause=5)(lambda: None),
        "lease": lease,
        "lock": tenure.Lock(coordinator, "import"),
        "stop": threading.Event(),
        "name": "job",
        "keys": lambda: ["acme"],
        "key": "path/color",
        "value": b"blue",
        "version": 0,
    }


@pytest.mark.parametrize("fragment", [code for code in FRAGMENTS if NODES not in code])
def test_fragment_runs(fragment: str) -> None:
    with tenure.local() as coordinator, ExitStack() as stack:
        names = fragment_globals(coordinator, stack)
        around = stack.enter_context(names["elector"].leading("around"))
        made = run(fragment, names)
        if isinstance(made, AbstractContextManager) and made is not around:
            stack.enter_context(made)
        elif isinstance(made, LeaderService):
            stack.callback(made.close)
            made.start()
            eventually(lambda: made.is_leader)
        elif fragment.startswith("@"):
            assert callable(made)
            assert made() == "done"


def test_fragment_connects(tenure_group: NodeGroup) -> None:
    (fragment,) = [code for code in FRAGMENTS if NODES in code]
    tenure_group.start()
    with eval(fragment.replace(NODES, tenure_group.endpoints)) as coordinator:
        assert coordinator.state("job").status == "free"
