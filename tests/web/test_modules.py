"""Rules for the dashboard's JavaScript modules that ``deno check`` does not enforce."""

from __future__ import annotations

import graphlib
import re
from importlib.resources import files

import pytest

pytest.importorskip("starlette")
pytestmark = pytest.mark.quick

IMPORT = re.compile(r'^import \{([^}]*)\} from "\./(.+)";', re.MULTILINE)
EXPORT = re.compile(r"^export (?:const|let|function|async function) (\w+)", re.MULTILINE)


def sources() -> dict[str, str]:
    return {file.name: file.read_text("utf-8") for file in files("tenure.web").iterdir() if file.name.endswith(".js")}


def test_imports_have_no_cycle() -> None:
    imports = {name: [module for _, module in IMPORT.findall(source)] for name, source in sources().items()}
    order = list(graphlib.TopologicalSorter(imports).static_order())
    assert order[-1] == "page.js"


def test_every_export_is_imported() -> None:
    exported = {(module, name) for module, source in sources().items() for name in EXPORT.findall(source)}
    imported = {
        (module, name)
        for source in sources().values()
        for names, module in IMPORT.findall(source)
        for name in re.findall(r"\w+", names)
    }
    used_by_tests = {("page.js", "poll")}
    assert exported - imported == used_by_tests
