"""The compiled copies ("twins") of a node's hot functions stay in sync with the Python originals."""

from __future__ import annotations

import ast
import inspect
import json
import re
from functools import cache

import pytest

from tenure.cluster import _peer, _wire
from tenure.cluster.raft.follower import FollowerLog
from tenure.cluster.raft.node import RaftNode
from tenure.cluster.server.connections import ClientConnections
from tenure.cluster.server.watches.events import EpochClock
from tests.ext.twins.fingerprints import STORED, fingerprint, fingerprints, functions
from tests.support.project_files import files, read

pytestmark = pytest.mark.quick

BASES = {name: base for module in (_peer, _wire) for name, base in vars(module).items() if name.endswith("Fields")}
UNTYPED: dict[str, type] = {"follower": FollowerLog, "connections": ClientConnections, "clock": EpochClock}
ALIASES = {"history": "events"}


def python_class(base: type) -> type:
    subclasses: list[type] = base.__subclasses__()
    (found,) = (each for each in subclasses if each.__module__.startswith("tenure."))
    return found


@cache
def defined_in(owner: type) -> set[str]:
    """Return the methods and attributes that the Python code of a class defines."""
    written = [each for each in owner.__mro__ if each.__module__.startswith("tenure.") and each not in BASES.values()]
    nodes = [node for each in written for node in ast.walk(ast.parse(inspect.getsource(each)))]
    stores = [node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)]
    return {node.attr for node in stores if ast.unparse(node.value) == "self"}.union(
        *(vars(each) for each in written), *(inspect.get_annotations(each) for each in written)
    )


def test_functions_with_twins_match_stored_fingerprints() -> None:
    stored, now = json.loads(STORED.read_text()), fingerprints()
    changed = sorted(name for name in stored.keys() | now.keys() if stored.get(name) != now.get(name))
    assert not changed, f"update the twin of {', '.join(changed)} in ext/cluster/, then run 'python -m tests.ext.twins'"


def test_exactly_the_functions_with_twins_say_so_in_their_docstrings() -> None:
    mention = re.compile(r"compiled twin in ``(ext/[^`]+)``")
    assert not [each.__qualname__ for each in functions() if not mention.search(each.__doc__ or "")]
    named = [file for name in files("cluster", suffixes=(".py",)) for file in mention.findall(read(name))]
    assert len(named) == len(functions())
    assert set(named) <= set(files("ext", suffixes=(".pxi",)))


def test_fingerprint_ignores_comments_annotations_and_imports() -> None:
    plain = fingerprint("def f(a):\n    return loads(a) > 0", {})
    assert (
        fingerprint(
            'def f(a: str) -> bool:\n    """Text."""\n    import re\n    return json.loads(a) > 0  # text', globals()
        )
        == plain
    )
    assert fingerprint("def f(a):\n    return loads(a) >= 0", {}) != plain
    assert fingerprint("def f(a):\n    return loads(a) > None", {}) != plain


@pytest.mark.parametrize("name", BASES)
def test_python_class_sets_every_field_of_its_compiled_base(name: str) -> None:
    """Otherwise the compiled twin would read a field that is never set."""
    owner = python_class(BASES[name])
    fields = {field for field in vars(BASES[name]) if not field.startswith("__")}
    assert fields
    assert not fields - defined_in(owner), (
        f"{owner.__name__} no longer sets these: rename them in {name} and in the twin"
    )


@pytest.mark.parametrize("file", [name for name in files("ext", suffixes=(".pxi",)) if "/_fast_" in name])
def test_every_attribute_that_a_twin_looks_up_exists(file: str) -> None:
    """Otherwise the compiled twin would raise AttributeError, possibly only in a rare case such as a full disk."""
    source = re.sub(r'(?s:""".*?""")|#.*', "", read(file))
    owners = UNTYPED | {name: python_class(BASES[base]) for base, name in re.findall(r"\b(\w+Fields) _?(\w+)", source)}
    used = [(ALIASES.get(name, name), attribute) for name, attribute in re.findall(r"\b_?(\w+)\.(?=(\w+))", source)]
    looked_up = {(owners[name], attribute) for name, attribute in used if name in owners}
    looked_up |= {(RaftNode, part) for part in re.findall(r'parts\["(\w+)"\]', source)}
    assert looked_up
    missing = sorted(
        f"{owner.__name__}.{attribute}" for owner, attribute in looked_up if attribute not in defined_in(owner)
    )
    assert not missing, f"rename them in {file}, too"
