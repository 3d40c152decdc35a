"""Tests docs/embedded.md."""

from __future__ import annotations

import ast

from tests.docs.markdown import rows
from tests.support.project_files import files, nodes


def test_documented_waiting_reasons_exist() -> None:
    texts = [
        node.value
        for name in files("cluster/group", "cluster/replica", "cluster/net")
        for node in nodes(name)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]
    reasons = [cells[0].strip("`") for cells in rows("docs/embedded.md", "## If a replica keeps waiting")]
    assert reasons
    assert not [reason for reason in reasons if not any(reason in text for text in texts)]
