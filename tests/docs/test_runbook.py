"""Every problem leads to its entry in docs/runbook.md. tests/advice/test_runbook.py stages the incidents."""

from __future__ import annotations

import ast
import re

from tenure.core.problems import runbook_link
from tests.advice.night import missing_lines, output_block
from tests.docs.markdown import anchor_of, blocks, rows
from tests.support.project_files import files, nodes, read

PAGE = "docs/runbook.md"
# The anchors of an entry's problems stand just above its heading.
ENTRY = re.compile(r"^(?:(<a id=[^\n]*)\n\n)?## ([^\n]*)\n(.*?)(?=^<a id=|^## |\Z)", re.MULTILINE | re.DOTALL)
ENTRIES = ENTRY.findall(read(PAGE))


def test_every_kind_of_problem_is_linked_to_an_entry_that_names_it() -> None:
    # tests/monitoring/test_alerts.py compares this table with the product's kinds.
    kinds = [(row[1], row[0].strip("`")) for row in rows("docs/monitoring.md", "## Problems")]
    index = {row[0]: row[1] for row in rows(PAGE, "# Troubleshooting")}
    for area, kind in kinds:
        anchor = runbook_link(area, kind).removeprefix(f"{PAGE}#")
        ((title, text),) = [(title, text) for anchors, title, text in ENTRIES if f'<a id="{anchor}">' in anchors]
        assert f"`{kind}`" in text or f": {kind}, since" in text
        assert f"`{kind}`" in index[f"[{title}](#{anchor_of(title)})"]
    assert read(PAGE).count("<a id=") == len(kinds)


def test_every_entry_answers_the_same_questions() -> None:
    assert ENTRIES
    for _, title, text in ENTRIES:
        for part in ("```text", "### Is work affected?", "### What to do", "### It is over when"):
            assert part in text, title


def test_all_output_is_compared_with_a_staged_incident() -> None:
    compared = {
        output_block(ast.literal_eval(piece))
        for node in nodes("tests/advice/test_runbook.py")
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "night.matches_the_page"
        for piece in node.args
    }
    with_output = [each for each in blocks(PAGE) if each.language == "text" and missing_lines(each.text, "")]
    assert not [each.line for each in with_output if each.text not in compared]


def test_comparison_allows_other_addresses_and_numbers_but_no_other_words() -> None:
    line = "Voter web-3:7101 has not responded for 45 s. …"
    assert not missing_lines(line, "Voter 127.0.0.1:55473 has not responded for 62 s. Start it.")
    assert missing_lines(line, "Voter 127.0.0.1:55473 has not answered for 62 s. Start it.") == [line]


def test_documented_waiting_reasons_exist() -> None:
    texts = [
        node.value
        for name in files("cluster/group", "cluster/replica", "cluster/net")
        for node in nodes(name)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]
    reasons = [cells[0].strip("`") for cells in rows(PAGE, "\n## A replica never becomes ready")]
    assert reasons
    assert not [reason for reason in reasons if not any(reason in text for text in texts)]
