"""Every problem leads to its page in docs/runbook/. tests/advice/test_runbook.py stages the incidents."""

from __future__ import annotations

import ast
import re

from tenure.core.problems import runbook_link
from tests.advice.night import PAGES, missing_lines, output_block
from tests.docs.markdown import anchors, blocks, rows
from tests.support.project_files import files, nodes, project_files, read

INDEX = "docs/runbook.md"


def test_every_kind_of_problem_is_linked_to_a_page_that_names_it() -> None:
    # tests/monitoring/test_alerts.py compares this table with the product's kinds.
    kinds = [(row[1], row[0].strip("`")) for row in rows("docs/monitoring.md", "## Problems")]
    index = {row[0]: row[1] for row in rows(INDEX, "# Troubleshooting")}
    for area, kind in kinds:
        page = runbook_link(area, kind)
        assert page in PAGES, kind
        text = read(page)
        title = text.partition("\n")[0].removeprefix("# ")
        assert f"`{kind}`" in text or f": {kind}, since" in text
        assert f"`{kind}`" in index[f"[{title}]({page.removeprefix('docs/')})"]


def test_every_page_answers_the_same_questions() -> None:
    assert PAGES
    for page in PAGES:
        for part in ("```text", "\n## Is work affected?", "\n## What to do", "\n## It is over when"):
            assert part in read(page), page


def test_pages_that_the_product_and_its_printed_output_name_exist() -> None:
    sources = [name for name in project_files() if name.endswith((".py", ".js", ".md", ".yml", ".yaml", ".json"))]
    named = {
        found
        for name in sources
        if not name.startswith("tests/")
        for found in re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", read(name))
    }
    assert not {page for page, _ in named} - set(sources)
    assert not [(page, anchor) for page, anchor in named if anchor and anchor not in anchors(page)]


def test_all_output_is_compared_with_a_staged_incident() -> None:
    compared = {
        output_block(ast.literal_eval(piece))
        for node in nodes("tests/advice/test_runbook.py")
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "night.matches_the_page"
        for piece in node.args
    }
    with_output = [
        each for page in PAGES for each in blocks(page) if each.language == "text" and missing_lines(each.text, "")
    ]
    assert not [(each.file, each.line) for each in with_output if each.text not in compared]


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
    reasons = [cells[0].strip("`") for cells in rows("docs/runbook/not-ready.md")]
    assert reasons
    assert not [reason for reason in reasons if not any(reason in text for text in texts)]
