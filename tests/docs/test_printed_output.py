"""Checks that the output which the pages print still has the product's wording.

Other tests run the commands. This one reads every ``text`` block, and so also notices a change in a message that takes
an incident to produce. It strikes out each phrase that occurs in a string of the product, or of a program that the
documentation prints. What remains must be values, such as names and times, and not a run of words.
"""

from __future__ import annotations

import ast
import errno
import functools
import itertools
import os
import re
from collections.abc import Iterator

import pytest

from tests.docs.markdown import blocks, examples, markdown_files
from tests.support.project_files import files, read

PAGES = [page for page in sorted(markdown_files()) if page.startswith(("README", "docs/"))]
# Their text blocks are diagrams.
INTERNALS = [f"docs/internals/{name}.md" for name in ("architecture", "protocol", "raft", "storage")]
# A phrase ends at a placeholder or at punctuation, so a page may leave out the rest of a message.
PHRASE_END = re.compile(r"%[\d.,-]*[a-z]|\{[^{}]*\}|[.,:;?!](?: |$)|\n|  +")
WORDS = re.compile(r"(?<![\w=/.'-])[a-z]+(?: [a-z]+)+(?![\w=/-])")
LOG_EVENT = re.compile(r"(?:^| )([a-z_]+)\.([a-z_]+) (?=[a-z_]+=)")
# The application's own exception, an error of the system, or the output of ``date``.
FOREIGN = re.compile(r"\b\w*(?:Error|Exception|Timeout)\b: .*|\[Errno \d+\].*|^\w{3} \w{3} +\d+ [\d:]+ .*")


def strings_of(source: str) -> Iterator[str]:
    tree = ast.parse(source)
    docstrings = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in docstrings:
            yield node.value


@functools.cache
def known_strings() -> frozenset[str]:
    sources = [read(name) for name in files("src", "cluster", "deploy", "docs/examples", suffixes=(".py",))]
    found = {text for source in sources for text in strings_of(source)}
    # An example may be a part of a program, which does not parse.
    programs = "\n".join(program for page in PAGES for program in examples(page).values())
    found |= set(map(os.strerror, errno.errorcode))
    return frozenset(found | set(re.findall(r'"([^"\n]+)"', programs)))


@functools.cache
def known_phrases() -> frozenset[str]:
    return frozenset(phrase.strip(" '()").lower() for text in known_strings() for phrase in PHRASE_END.split(text))


def are_labels_and_values(words: str) -> bool:
    """Return whether at least every other word is a whole phrase of the product, as in "election consumer"."""
    return all(known_phrases() & set(pair) for pair in itertools.pairwise(words.split()))


def unknown_wording(line: str) -> list[str]:
    """Return the log event and the runs of words in a line of output that the product does not have."""
    line = FOREIGN.sub("", line).lower()
    unknown = [
        f"{area}.{event}"
        for area, event in LOG_EVENT.findall(line)[:1]
        if not any(text.startswith((f"{area}.{event}", f"%s.{event}")) for text in known_strings())
    ]
    rest = list(line)
    for phrase in known_phrases():
        if " " in phrase and phrase in line:
            for found in re.finditer(re.escape(phrase), line):
                rest[found.start() : found.end()] = "|" * len(phrase)
    return unknown + [words for words in WORDS.findall("".join(rest)) if not are_labels_and_values(words)]


def output_lines(page: str) -> Iterator[str]:
    """Yield the lines of a page's output blocks, without the commands and the output of other programs."""
    for block in blocks(page):
        is_ours = block.language == "text"
        for line in block.text.splitlines():
            if line.strip().startswith("$ "):
                is_ours = block.language == "text" and bool(re.search(r"\b(tenure|python)\b", line))
            elif is_ours and not line.strip().startswith("tenure "):
                yield line


@pytest.mark.parametrize(
    ("line", "unknown"),
    [
        ("web-1:7 reports: The work for 'consumer' makes no progress. Its log has the stack.", []),
        ("web-1:7 reports: The work for 'consumer' is not getting anywhere.", ["getting anywhere"]),
        ("11:07:33 leader.term_ended name=consumer token=7", []),
        ("11:07:33 leader.term_over name=consumer token=7", ["leader.term_over"]),
    ],
)
def test_changed_wording_is_noticed(line: str, unknown: list[str]) -> None:
    assert unknown_wording(line) == unknown


def test_pages_print_the_wording_of_the_product() -> None:
    pages = [page for page in PAGES if page not in INTERNALS]
    drifted = [f"{page}: {each}" for page in pages for line in output_lines(page) for each in unknown_wording(line)]
    assert not drifted, "run the command again, and print its output:\n" + "\n".join(drifted)
