"""What the docs say of tests: every code that marks a test is explained, every bug that was found has the command that shows it."""

from __future__ import annotations

import ast
import re

import pytest

from tests.docs.markdown import rows
from tests.docs.test_test_commands import objection
from tests.house import files, nodes, read

pytestmark = pytest.mark.fast

HAZARDS = "## Hazards and what stands against them"
COMMANDS = re.compile(r"`pytest [^`]+`(?:, `pytest [^`]+`)*")


def explained() -> set[str]:
    codes = {cells[0] for cells in rows("tests/scenarios.md")}
    codes |= set(re.findall(r"^- \*\*(I\d+)\*\*", read("docs/architecture.md"), re.MULTILINE))
    hazards = " ".join(cells[0] for cells in rows("docs/raft.md", HAZARDS))
    rules = {f"rule {number}" for number in range(1, 9)}
    return codes | rules | set(re.findall(r"\b[Rs]\d+\b", hazards))


def codes_of_tests() -> dict[str, str]:
    """Each code that a test is marked with: one file that has it."""
    return {
        code.value: name
        for name in files("tests")
        for call in nodes(name)
        if isinstance(call, ast.Call) and ast.unparse(call.func) == "pytest.mark.shows"
        for code in call.args
        if isinstance(code, ast.Constant) and isinstance(code.value, str)
    }


@pytest.mark.slow
def test_every_code_of_a_test_is_explained() -> None:
    known = explained()
    used = codes_of_tests()
    assert len(used) > 60
    assert not {code: where for code, where in used.items() if code not in known}


def test_every_scenario_is_shown_by_tests() -> None:
    table = rows("tests/scenarios.md")
    codes = [cells[0] for cells in table]
    assert len(codes) == len(set(codes)) > 60
    bare = [cells for cells in table if len(cells) != 3 or not cells[1] or not COMMANDS.fullmatch(cells[2])]
    assert not bare


@pytest.mark.slow
def test_every_bug_that_was_found_has_the_command_that_shows_it() -> None:
    table = rows("tests/bugs-found.md")
    assert len(table) > 60
    bare = [cells for cells in table if len(cells) != 2 or not cells[0] or not COMMANDS.fullmatch(cells[1])]
    assert not bare
    wrong = [text for cells in table for each in cells[1].split("`, `") if (text := objection(each.strip("`").split()))]
    assert not wrong


def test_every_hazard_has_its_tests() -> None:
    table = rows("docs/raft.md", HAZARDS)
    named = {f"R{number}" for number in range(1, 16)} | {f"s{number:02}" for number in range(1, 21)}
    assert named <= set(re.findall(r"\b[Rs]\d+\b", " ".join(cells[0] for cells in table)))
    there = {
        each.name for name in files("tests") for each in nodes(name) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    marked = codes_of_tests().keys()
    for hazard, _, shown in table:
        tests = re.findall(r"`(test_\w+)(…?)`", shown)
        paths = re.findall(r"`(tests/\w+/\w+\.py|test_\w+\.py)`", shown)
        codes = re.findall(r"`--shows (\w+)`", shown)
        assert tests or paths or codes, hazard
        assert set(codes) <= marked, hazard
        for name, more in tests:
            assert name in there or (more and any(each.startswith(name) for each in there)), name
        for path in paths:
            assert path in files("tests") or f"tests/raft/{path}" in files("tests"), path
