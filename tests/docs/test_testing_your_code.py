"""Run the example tests in docs/testing-your-code.md with the installed pytest plugin."""

from __future__ import annotations

import re
from pathlib import Path

from tests.docs.markdown import examples
from tests.testing.support_plugin import run_pytest

FILE = "docs/testing-your-code.md"
FEEDS = """
import tenure

fetch = print

@tenure.leader(tenure.local(), "feeds", pause=300)
def poll():
    fetch()
    tenure.heartbeat()
"""
MAIL_SHOP = """
unsent = []
queue_message, mark_as_sent, send = unsent.append, unsent.remove, print

def next_message():
    return unsent[0] if unsent else None
"""


def test_example_tests_pass(tmp_path: Path) -> None:
    files = {f"{name}.py": text for name, text in examples(FILE).items()}
    tests = {"test_mails.py", "test_feeds.py", "test_handover.py", "test_jobs.py", "test_group.py"}
    assert set(files) == {"mails.py", "jobs.py", *tests}
    mail = examples("docs/leader.md")["drain"].replace("tenure.connect()", "tenure.local()")
    mail = mail.replace("tenure.serve(coordinator, send_mail)", "from shop import queue_message")
    result = run_pytest(tmp_path, {**files, "feeds.py": FEEDS, "mail.py": mail, "shop.py": MAIL_SHOP})
    assert re.search(r"^11 passed", result.stdout, re.MULTILINE), result.stdout + result.stderr
