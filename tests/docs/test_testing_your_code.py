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


def test_example_tests_pass(tmp_path: Path) -> None:
    files = {f"{name}.py": text for name, text in examples(FILE).items()}
    assert set(files) == {"mails.py", "test_mails.py", "test_feeds.py", "jobs.py", "test_jobs.py", "test_group.py"}
    result = run_pytest(tmp_path, {**files, "feeds.py": FEEDS})
    assert re.search(r"^10 passed", result.stdout, re.MULTILINE), result.stdout + result.stderr
