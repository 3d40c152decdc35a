"""A program that defines work and will not run it is told so once. Programs that only use the definitions are not."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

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
