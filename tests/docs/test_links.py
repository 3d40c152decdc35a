"""Checks that all links in the docs resolve, and that the CLI accepts every documented command line."""

from __future__ import annotations

import ast
import re
import shlex
import textwrap
from pathlib import Path

import pytest

from tenure.cli.action import Action
from tenure.cli.main import COMMANDS, actions_of, make_parser
from tests.docs.markdown import anchors, blocks, examples, links, markdown_files
from tests.support.project_files import ROOT, read

COMMAND_LINE = re.compile(r"(?:python -m (?:cluster|tenure)|\{prog\}|^ *tenure) ([\w-]+)([^\n]*)", re.MULTILINE)
NODE_OPTIONS = re.compile(r"NodeGroup\([^)]*options=(\[[^\]]*\])")


def test_links_resolve() -> None:
    broken = []
    for name in markdown_files():
        for target in links(name):
            path, _, anchor = target.partition("#")
            if re.match(r"\w+:", target):
                broken.append(f"{name}: {target} leaves the project")
                continue
            file = (ROOT / name).parent / path if path else ROOT / name
            if not file.exists():
                broken.append(f"{name}: {target} does not exist")
            elif anchor and anchor not in anchors(str(file.resolve().relative_to(ROOT))):
                broken.append(f"{name}: {target} has no such heading")
    assert not broken, broken


def _is_python(text: str) -> bool:
    """Return whether the text is Python code that contains a call, regardless of the block's declared language."""
    try:
        return any(isinstance(node, ast.Call) for node in ast.walk(ast.parse(textwrap.dedent(text))))
    except SyntaxError:
        return False


def test_python_blocks_are_named_examples() -> None:
    unnamed = [
        f"{block.file}:{block.line}"
        for name in markdown_files()
        for block in blocks(name)
        if (block.language == "python" or _is_python(block.text)) and block.text not in examples(name).values()
    ]
    assert not unnamed, f"put <!-- example: name --> in front of {unnamed}, and run it in tests/docs/test_examples.py"


def _actions() -> dict[str, Action]:
    """Return every command and subcommand by name."""
    return {f"{command} {name}".strip(): action for command in COMMANDS for name, action in actions_of(command).items()}


def _command_lines() -> list[tuple[str, str]]:
    """Return the location and text of every command line in the docs and in the ``--help`` examples."""
    found = [
        (f"{name}:{block.line}", line.group(0))
        for name in markdown_files()
        for block in blocks(name)
        for line in COMMAND_LINE.finditer(block.text)
    ]
    for command, action in _actions().items():
        found += [(command, line.group(0)) for line in COMMAND_LINE.finditer(action.example)]
    return found


def test_documented_command_lines_parse(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lines, actions, seen = _command_lines(), _actions(), set()
    # The parser reads secret files immediately, so they have to exist.
    monkeypatch.chdir(tmp_path)
    for name in ("node.secrets", "client.secrets"):
        (tmp_path / name).write_text("a secret of enough bytes")
    replica = {"TENURE_LISTEN": "0.0.0.0:7101", "TENURE_DISCOVER": "shop:7101"}
    for where, line in lines:
        found = COMMAND_LINE.match(line)
        assert found is not None
        text = found.group(2).replace("/etc/tenure/", "")
        # The shell expands the variable that holds the path of a backup, and the date in its name.
        text = text.replace("$(date +%F)", "2027-01-01")
        text = re.sub(r'(?<=restore )"\$\w+"', "tenure.backup", text)
        words = shlex.split(text.partition(" | ")[0].partition("   ")[0], comments=True)
        head = words[: words.index("--")] if "--" in words else words
        command = found.group(1)
        if command not in actions:
            command += " " + head.pop(0)
        assert command in actions, f"{where}: {line}"
        seen.add(command)
        parser = make_parser(command, actions[command], "t")
        # The runbook's commands are typed with the variables of the guide's service.
        variables = replica if where.startswith("docs/runbook/") else {"TENURE_CONNECT": "127.0.0.1:1"}
        parser.finish(parser.parse_args(head), variables)
    assert seen == set(actions)


def test_documented_node_group_options_parse() -> None:
    found = [ast.literal_eval(text) for name in markdown_files() for text in NODE_OPTIONS.findall(read(name))]
    assert found
    for options in found:
        make_parser("node", _actions()["node"], "t").parse_args(options)


def test_help_describes_options_and_ends_with_example() -> None:
    for command, action in _actions().items():
        assert action.example.rstrip().splitlines()[-1].startswith("  {prog} "), command
        parser = make_parser(command, action, "t")
        for option in parser.options:
            assert len(option.help) > 10, f"{command} {option.flag}"
            assert option.variable in parser.format_help()
