"""A pytest plugin that selects tests by tier. See docs/internals/testing.md."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import hypothesis
import pytest

TIERS = ("quick", "full", "campaign")


def add_options(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        action="append",
        choices=TIERS,
        help="run this tier; can be repeated (default: quick, or with a path, -k, -m or --shows also full)",
    )
    parser.addoption(
        "--shows", metavar="CODE", help="run only the tests for this scenario in tests/scenarios.md, such as A4 or I8"
    )


def configure(config: pytest.Config) -> None:
    """Let a plain ``pytest``, as an editor runs it, take minutes. The full tier takes most of an hour."""
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    if not (has_paths or any(config.getoption(name, None) for name in ("tier", "shows", "keyword", "markexpr", "lf"))):
        config.option.tier = ["quick"]


def tier_of(item: pytest.Item) -> str:
    """A test's own markers override those of its module. If a test and its parameters differ, the slower tier wins."""
    for node in reversed(item.listchain()):
        if marked := [mark.name for mark in node.own_markers if mark.name in TIERS]:
            return max(marked, key=TIERS.index)
    return "full"


@cache
def has_quick_marker(module: Path) -> bool:
    return "pytest.mark.quick" in module.read_text(encoding="utf-8")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """The quick tier only imports its own modules. Importing all in each worker would take longer than its tests."""
    is_quick_run = config.getoption("--tier") == ["quick"]
    if is_quick_run and collection_path.match("test_*.py") and not has_quick_marker(collection_path):
        return True
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tiers = config.getoption("--tier") or ("quick", "full")
    scenario = config.getoption("--shows")
    selected: list[pytest.Item] = []
    deselected: list[pytest.Item] = []
    for item in items:
        if tier_of(item) == "quick" and not has_quick_marker(item.path):
            raise pytest.UsageError(f"--tier quick would miss {item.nodeid}: write its marker in its own module")
        codes = [code for mark in item.iter_markers("shows") for code in mark.args]
        # The campaign runs the property tests again, with its own seed.
        repeated = "campaign" in tiers and hypothesis.is_hypothesis_test(getattr(item, "obj", None))
        wanted = (tier_of(item) in tiers or repeated) and scenario in (None, *codes)
        (selected if wanted else deselected).append(item)
    items[:] = selected
    config.hook.pytest_deselected(items=deselected)
