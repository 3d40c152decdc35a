"""Checks that every command block in the docs is either run by a test or listed in ``not_run.py``."""

from __future__ import annotations

import re

from tests.docs.markdown import blocks, markdown_files, typed
from tests.docs.not_run import BEGINNINGS
from tests.support.project_files import files, read

CALL = re.compile(r'\btyped\("([^"]+)", "([^"]+)"\)')
BLOCKS = [block for page in sorted(markdown_files()) if page.startswith(("README", "docs/")) for block in blocks(page)]


def test_every_command_block_is_tested() -> None:
    asked = {(page, typed(page, piece)) for name in files("tests") for page, piece in CALL.findall(read(name))}
    # Python blocks are checked by test_links.py.
    commands = [block for block in BLOCKS if block.language not in ("python", "text") and block.to_run]
    left = [f"{block.file}:{block.line}" for block in commands if (block.file, block.to_run) not in asked]
    assert not left, "run these with typed(page, piece), or mark output as ```text, or give a reason in not_run.py"


def test_not_run_list_has_no_stale_entries() -> None:
    lines = [line.strip() for block in BLOCKS for line in block.text.splitlines()]
    assert not [beginning for beginning in BEGINNINGS if not any(line.startswith(beginning) for line in lines)]
