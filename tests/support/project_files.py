"""Helpers for the architecture tests, which list the project's files and analyze their imports and functions."""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest
from pathspec import GitIgnoreSpec

ROOT = Path(__file__).resolve().parents[2]
needs_repository = pytest.mark.skipif(not (ROOT / ".git").exists(), reason="needs a git repository")


@cache
def project_files() -> tuple[str, ...]:
    """Return the paths of all files that ``.gitignore`` does not name, relative to the root.

    This does not ask git, because a source ZIP is no repository.
    """
    ignored = GitIgnoreSpec.from_lines([*read(".gitignore").splitlines(), ".git"])
    found: list[str] = []
    for directory, subdirectories, names in os.walk(ROOT):
        path = Path(directory).relative_to(ROOT)
        is_virtual_environment = "pyvenv.cfg" in names
        if is_virtual_environment or ignored.match_file(f"{path}/"):
            subdirectories.clear()
        else:
            found += [str(path / name) for name in names if not ignored.match_file(path / name)]
    return tuple(sorted(found))


def files(*tops: str, suffixes: tuple[str, ...] = (".py",)) -> list[str]:
    """Return the project's files that have one of the suffixes and are in, or equal to, one of ``tops``."""
    return [
        name
        for name in project_files()
        if name.endswith(suffixes) and any(name == top or name.startswith(top + "/") for top in tops)
    ]


@cache
def read(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


@cache
def tree(name: str) -> ast.Module:
    return ast.parse(read(name), name)


@cache
def nodes(name: str) -> tuple[ast.AST, ...]:
    """Return every node of a file's syntax tree."""
    return tuple(ast.walk(tree(name)))


class Import(NamedTuple):
    """One import. ``module`` is ``a.b`` for both ``import a.b`` and ``from a.b import X``."""

    file: str
    line: int
    module: str
    for_types: bool


@cache
def imports(name: str) -> tuple[Import, ...]:
    """Return every import in a file, including inside functions. ``for_types`` marks those under TYPE_CHECKING."""
    typed: set[int] = set()
    for node in nodes(name):
        if isinstance(node, ast.If) and ast.unparse(node.test) in ("TYPE_CHECKING", "typing.TYPE_CHECKING"):
            typed.update(id(inner) for inner in ast.walk(node))
    found = []
    for node in nodes(name):
        if isinstance(node, ast.Import):
            found += [Import(name, node.lineno, alias.name, id(node) in typed) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            module = "." * node.level + (node.module or "")
            found.append(Import(name, node.lineno, module, id(node) in typed))
    return tuple(found)


def module_of(name: str) -> str:
    """Return the module name for the path of a source file, such as ``tenure.cluster.replica.node``."""
    path = name.rpartition(".")[0].removesuffix("/__init__").removeprefix("src/")
    return ("tenure." if name.startswith("cluster") else "") + path.replace("/", ".")


def import_graph(names: list[str]) -> dict[str, set[str]]:
    """Return which of these modules each one imports, counting imports in functions and for type checking."""
    found = {module_of(name): name for name in names}
    return {
        module: {
            inner if inner in found else outer
            for node in nodes(name)
            if isinstance(node, (ast.Import, ast.ImportFrom))
            for alias in node.names
            for outer in [alias.name if isinstance(node, ast.Import) else node.module or ""]
            for inner in [f"{outer}.{alias.name}"]
        }
        & found.keys() - {module}
        for module, name in found.items()
    }


def import_circles(imported: dict[str, set[str]]) -> list[set[str]]:
    """Return the groups of modules that form cycles in an ``import_graph``."""
    reached = imported
    while (
        further := {module: seen.union(*(reached[each] for each in seen)) for module, seen in reached.items()}
    ) != reached:
        reached = further
    circles = {
        frozenset(other for other in seen if module in reached[other])
        for module, seen in reached.items()
        if module in seen
    }
    return sorted(map(set, circles), key=sorted)


CYTHON_IMPORT = re.compile(r"^\s*(?:from\s+([\w.]+)\s+(c?import)\b|(c?import)\s+([\w.]+))", re.MULTILINE)


def cython_imports(name: str) -> Iterator[tuple[str, bool]]:
    """Yield ``(module, is_cimport)`` for each import in a Cython file."""
    for found in CYTHON_IMPORT.finditer(read(name)):
        module, kind, kind_too, module_too = found.groups()
        yield module or module_too, (kind or kind_too) == "cimport"
