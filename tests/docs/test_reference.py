"""Checks that the reference pages match the public names, commands and log events in the code."""

from __future__ import annotations

import ast
import importlib
import pkgutil
import re

import tenure
from tenure.cli.main import COMMANDS
from tests.docs.markdown import markdown_files, rows
from tests.support.project_files import ROOT, files, nodes, read

LEVELS = frozenset({"debug", "info", "warning", "warning_once", "error", "exception", "critical"})
EVENT = re.compile(r"([a-z]+(?:[._][a-z_-]+)+)")
EVENT_AND_FIELD = re.compile(EVENT.pattern + r" \w+=%")
# These event names are built at runtime, so the source scan cannot find them.
COMPOSED = {"handshake.refused", "history.full", "listener.full", "peer.unreachable", "peer.invalid_address"}


def public_names() -> dict[str, list[str]]:
    """Return the public names of each module, without those that ``tenure`` itself exports."""
    modules = [
        importlib.import_module(f"tenure.{found.name}")
        for found in pkgutil.iter_modules(tenure.__path__)
        if found.name[0] != "_"
    ]
    own = {
        module.__name__: [name for name in module.__all__ if getattr(module, name) is not getattr(tenure, name, None)]
        for module in modules
        if hasattr(module, "__all__")
    }
    return {"tenure": dir(tenure), **own}


def test_reference_lists_exactly_the_public_names() -> None:
    for module, names in public_names().items():
        listed = re.findall(r"`(\w+)`", " ".join(cells[0] for cells in rows("docs/reference.md", f"## {module}\n")))
        assert sorted(listed) == sorted(names), module


def test_referenced_tests_exist() -> None:
    text = "\n".join(read(name) for name in markdown_files())
    references = set(re.findall(r"(tests/[\w/]+\.py)::(test_\w+)", text))
    assert references
    assert not sorted((file, test) for file, test in references if f"def {test}(" not in read(file))


def test_documented_files_and_methods_exist() -> None:
    text = "\n".join(read(name) for name in markdown_files())
    paths = set(re.findall(r"`((?:cluster|src|ext|tests|bench)/[\w./-]+)`", text))
    assert len(paths) > 30
    missing = sorted(path for path in paths if not (ROOT / path).exists())
    classes = {
        node.name: {each.name for each in ast.walk(node) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)}
        for name in files("cluster", "src", suffixes=(".py", ".pyi"))
        for node in nodes(name)
        if isinstance(node, ast.ClassDef)
    }
    methods = re.findall(r"`([A-Z]\w+)\.(\w+)`", read("docs/internals/architecture.md"))
    missing += [f"{owner}.{method}" for owner, method in methods if method not in classes.get(owner, ())]
    assert not missing


def test_every_command_is_documented() -> None:
    assert {command for cells in rows("docs/cli.md") for command in re.findall(r"^\[?`([\w-]+)", cells[0])} >= set(
        COMMANDS
    )


def logged_events(*, with_debug: bool) -> set[str]:
    """Return the names of the events that the source code logs. A level that is chosen at runtime counts as INFO."""
    every = [node for name in files("cluster", "src") for node in nodes(name)]
    calls = [node for node in every if isinstance(node, ast.Call) and node.args]
    if not with_debug:
        left_out = {node for call in calls if _is_debug(call) for node in ast.walk(call)}
        every = [node for node in every if node not in left_out]
        calls = [call for call in calls if call not in left_out]
    texts = [node.value for node in every if isinstance(node, ast.Constant) and isinstance(node.value, str)]
    logged = [call.args[0] for call in calls if _name(call.func) in LEVELS]
    # The events of the leadership loop begin with the kind of election.
    found = [EVENT_AND_FIELD.match(re.sub(r"^%s\.(?=\w+ name=)", "leader.", text)) for text in texts]
    found += [EVENT.match(str(text.value)) for text in logged if isinstance(text, ast.Constant)]
    return {event[1] for event in found if event}


def _is_debug(call: ast.Call) -> bool:
    if _name(call.func) == "log":
        return _name(call.args[0]) == "DEBUG"
    return _name(call.func) == "debug"


def _name(function: ast.expr) -> str:
    return function.attr if isinstance(function, ast.Attribute) else ""


def explained_events() -> set[str]:
    listed = {event for cells in rows("docs/log-events.md") for event in re.findall(r"`([^`]+)`", cells[0])}
    return listed - {"run.…"}


def test_log_events_page_lists_every_event_at_level_info_and_above() -> None:
    logged = logged_events(with_debug=False)
    assert len(logged) > 80
    missing = sorted((logged | COMPOSED) - explained_events())
    assert not missing, "add these to docs/log-events.md"


def test_log_events_page_lists_no_event_that_is_never_logged() -> None:
    stale = sorted(explained_events() - logged_events(with_debug=True) - COMPOSED)
    assert not stale, "remove these from docs/log-events.md"
