"""Every command in a message is run by a test in this directory, and names the right program."""

from __future__ import annotations

import re
from pathlib import Path

from tests.advice.hints import ANY_COMMAND, hints, strings
from tests.advice.support import Operator


def test_no_hint_has_a_fixed_program_name_or_none() -> None:
    """``program()`` names the command that knows the application's backend, such as ``manage.py tenure``."""
    fixed = re.compile(rf"(['`]|[Rr]un:? |from )tenure ({ANY_COMMAND})\b")
    bare = re.compile(rf"\b([Rr]un|[Uu]se|[Ss]ee|[Tt]ry|with|and) '({ANY_COMMAND})\b")
    # A help text is outside any function, and may refer to other commands by their names.
    found = [place for place, text in strings() if fixed.search(text) or ("." in place and bare.search(text))]
    assert not found, "use program()"


def test_every_hint_is_followed_by_a_test() -> None:
    sources = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*.py"))
    followed = set(re.findall(r'\.follow\(\s*"([^"]+)"', sources))
    assert {hint for hint in hints() if not hint.endswith("--help")} == followed


def test_every_help_that_a_hint_refers_to_exists(operator: Operator) -> None:
    for command in sorted(hint for hint in hints() if hint.endswith("--help")):
        assert f"tenure {command.removesuffix('--help')}" in operator.run(command)
