"""Fingerprints of the Python functions that have a "twin", a compiled copy in ``ext/cluster/``.

A fingerprint is a hash of the function's syntax tree. It ignores comments, docstrings, annotations and imports, and
does not depend on the function's file or on the Python version.
"""

from __future__ import annotations

import ast
import hashlib
import inspect
import textwrap
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

from tenure.cluster.protocol.batches import header_of
from tenure.cluster.raft import node
from tenure.cluster.raft.formats import is_member_list
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.server import server
from tenure.cluster.server.batcher import Batcher
from tenure.cluster.server.connections import ClientConnection
from tenure.cluster.storage.journal import Journal
from tenure.cluster.storage.segments import SegmentLog

STORED = Path(__file__).with_name("fingerprints.json")
HELPERS: list[Any] = [
    header_of,
    is_member_list,
    Batcher._propose,
    ClientConnection.held,
    Replication.replicate,
    SegmentLog._write,
    vars(Batcher)["serving"].fget,
    vars(Journal)["durable_index"].fget,
    vars(RaftLog)["durable_index"].fget,
    vars(Replication)["leads"].fget,
]
"""Functions that the compiled twins inline, or skip in cases where the function would do nothing."""

_IGNORED_FIELDS = {"annotation", "returns", "type_comment", "type_params", "ctx", "kind"}


def _is_ignored(value: object) -> bool:
    is_docstring = isinstance(value, ast.Expr) and isinstance(value.value, ast.Constant)
    return is_docstring or isinstance(value, (ast.Import, ast.ImportFrom))


def _shape(value: Any, names: Mapping[str, Any]) -> Any:
    if isinstance(value, list):
        return [_shape(each, names) for each in value if not _is_ignored(each)]
    if (
        isinstance(value, ast.Attribute)
        and isinstance(value.value, ast.Name)
        and isinstance(names.get(value.value.id), ModuleType)
    ):
        return _shape(ast.Name(value.attr), names)
    if isinstance(value, ast.JoinedStr):
        # Python versions differ in whether an f-string's syntax tree contains empty string constants.
        return _shape([part for part in value.values if not isinstance(part, ast.Constant) or part.value], names)
    if isinstance(value, ast.AST):
        fields = [(name, _shape(field, names)) for name, field in ast.iter_fields(value) if name not in _IGNORED_FIELDS]
        return type(value).__name__, [(name, field) for name, field in fields if field is not None and field != []]
    return value


def fingerprint(source: str, names: Mapping[str, Any]) -> str:
    """Return the fingerprint of a function's source. `names` are the globals of its module."""
    return hashlib.sha256(ascii(_shape(ast.parse(textwrap.dedent(source)).body, names)).encode()).hexdigest()[:16]


def fingerprints() -> dict[str, str]:
    listed = [
        each
        for twin in (node.COMPILED, server.COMPILED)
        for functions in twin.functions.values()
        for each in functions.values()
    ]
    return {each.__qualname__: fingerprint(inspect.getsource(each), each.__globals__) for each in (*listed, *HELPERS)}
