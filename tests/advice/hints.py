"""Finds the commands in messages, and in the source code that prints them."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from pathlib import Path

import tenure
from tenure.cli.main import COMMANDS

PACKAGE = Path(tenure.__file__).parent
ANY_COMMAND = "|".join(COMMANDS)
WITH_ACTIONS = ("jobs", "members", "snapshot")
# A command is in quotes, or ends a line after a colon or an indent. Only ``init`` stands in a sentence.
_PRINTED = re.compile(r"'tenure ([^']+)'|(?:: |^ +)tenure (.+)$|run tenure (init)", re.MULTILINE)


def commands_in(text: str) -> list[str]:
    return ["".join(forms) for forms in _PRINTED.findall(text)]


def outline(command: str) -> str:
    """Leave out the values, so that ``jobs run mail --due 12:00`` becomes ``jobs run --due``."""
    words = re.sub(r"(--[\w-]+)\{value}", r"\1", command).split()
    length = 2 if words[0] in WITH_ACTIONS else 1
    return " ".join([*words[:length], *(word for word in words[length:] if word.startswith("--"))])


@functools.cache
def strings() -> list[tuple[str, str]]:
    """Return the function and the text of each string that may contain a command. Values appear as ``{name}``."""
    found: list[tuple[str, str]] = []
    # ``cluster`` is a symlink in a checkout.
    for path in sorted({*PACKAGE.rglob("*.py"), *(PACKAGE / "cluster").rglob("*.py")}):
        if re.search(rf"program\(\)|prog}}|(tenure |')({ANY_COMMAND})\b", source := path.read_text()):
            module = path.parent.name if path.stem == "__init__" else path.stem
            found += _strings(ast.parse(source), module)
    return found


def _strings(node: ast.AST, place: str) -> Iterator[tuple[str, str]]:
    if isinstance(node, ast.JoinedStr):
        yield place, "".join(map(_text_of, node.values))
    elif isinstance(node, ast.Constant):
        yield place, str(node.value)
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and "." not in place:
            place = f"{place}.{node.name}"
        for child in ast.iter_child_nodes(node):
            yield from _strings(child, place)


def _text_of(part: ast.expr) -> str:
    if isinstance(part, ast.Constant):
        return str(part.value)
    return "{program}" if re.fullmatch(r"\{(program\(\)|prog)\}", ast.unparse(part)) else "{value}"


def hints() -> set[str]:
    """Return the outline of each command that a message prints."""
    pattern = re.compile(rf"(?:{{program}}|'%s) ((?:{ANY_COMMAND})\b[^'\n]*)")
    return {outline(command) for _, text in strings() for command in pattern.findall(text)}
