"""A program that defines work and will not run it is told so once. Programs that only use the definitions are not."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.electors import unstarted
from tests.cli.support_cli import environ

HEAD = """
import asyncio, multiprocessing, os, signal, threading, tenure
coordinator = tenure.connect("sqlite:///tenure.db", timeout=30)

def serve(*services):
    def stop():
        while signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            threading.Event().wait(0.01)
        os.kill(os.getpid(), signal.SIGTERM)
    threading.Thread(target=stop).start()
    tenure.serve(coordinator, *services)
"""
WORK = """
async def nothing(): pass
consume = tenure.leader(coordinator, "consumer", pause=1)(lambda: None)
feed = tenure.aio.leader(coordinator, "feed", pause=1)(nothing)
tenants = tenure.Supervisor(coordinator, lambda: [], lambda key: None, name="tenants")
report = tenure.scheduled(coordinator, "report", every=3600)(lambda due: None)
mail = tenure.job(coordinator, "mail")(lambda run: None)
"""
ALL = "consumer,feed,tenants,report,mail"
SCRIPT = HEAD + WORK
IMPORTS = "from shop import *\n"
CASES = {
    "forgets serve": (SCRIPT, f"work.never_started names={ALL}"),
    "serves only some": (SCRIPT + "serve(consume)", "work.not_served names=feed,tenants,report"),
    "serves nothing": (IMPORTS + "serve()", f"work.not_served names={ALL}"),
    "ends after start": (SCRIPT + "consume.start()", "work.closed_at_exit names=consumer"),
    "ends after an asyncio start": (
        SCRIPT + "async def main(): feed.start()\nasyncio.run(main())",
        "work.closed_at_exit names=feed",
    ),
    "closes": (SCRIPT + "with consume: pass", ""),
    "serves one role": (IMPORTS + "serve(consume)", ""),
    "only imports": (IMPORTS, ""),
    "submits": (SCRIPT + "mail.submit('one')", ""),
    "runs a command": (SCRIPT + "import sys; sys.argv.append('migrate')", ""),
    "runs tests": (SCRIPT + "import unittest; unittest.main(exit=False)", ""),
    "starts a child": (SCRIPT + "multiprocessing.get_context('fork').Process().start()", ""),
    "crashes": (SCRIPT + "1 / 0", ""),
}


@pytest.mark.parametrize(("program", "expected"), CASES.values(), ids=CASES)
def test_warning(tmp_path: Path, program: str, expected: str) -> None:
    (tmp_path / "shop.py").write_text(SCRIPT)
    (tmp_path / "program.py").write_text(program)
    command = [sys.executable, "program.py"]
    done = subprocess.run(
        command, cwd=tmp_path, env=environ(), capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == program.endswith("1 / 0"), done.stderr
    assert re.findall(r"work\.\w+ names=\S+", done.stderr) == ([expected] if expected else [])


def first(*args: object) -> None: ...
def second(*args: object) -> None: ...


def define(coordinator: tenure.Coordinator, kind: str, function: Any, name: str = "work") -> None:
    if kind == "supervisor":
        tenure.Supervisor(coordinator, list, function, name=name)
        return
    options: dict[str, Any] = {"leader": {"pause": 1}, "scheduled": {"every": 60}, "job": {}, "job 2": {"version": 2}}
    getattr(tenure, kind.split()[0])(coordinator, name, **options[kind])(function)


@pytest.mark.quick
@pytest.mark.shows("T9")
@pytest.mark.parametrize(
    ("kind", "other_kind", "function", "warns"),
    [
        *((kind, kind, second, True) for kind in ("leader", "supervisor", "scheduled", "job")),
        ("job", "scheduled", second, True),
        ("leader", "supervisor", second, True),
        ("leader", "leader", first, False),
        ("job", "job 2", second, False),
        ("job", "leader", second, False),
    ],
)
def test_two_functions_with_one_name_are_both_named_in_a_warning(
    tenure_fake: tenure.Coordinator,
    tenure_local: tenure.Coordinator,
    caplog: pytest.LogCaptureFixture,
    kind: str,
    other_kind: str,
    function: Any,
    warns: bool,
) -> None:
    define(tenure_fake, kind, first)
    define(tenure_local, other_kind, function)
    define(tenure_fake, other_kind, function)
    pattern = r"work.defined_twice name=work first=test_unstarted.py:first:\d+ second=test_unstarted.py:second:\d+ "
    assert [bool(re.match(pattern, each)) for each in caplog.messages] == [True] * warns


def test_only_a_limited_number_of_names_is_compared(
    tenure_fake: tenure.Coordinator, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unstarted, "NAMES_MAX", 2)
    for function in (first, second):
        for name in "abc":
            define(tenure_fake, "job", function, name)
    assert re.findall(r"name=(\w)", caplog.text) == ["a", "b"]
