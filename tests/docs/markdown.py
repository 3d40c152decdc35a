"""Reads the project's Markdown files: links, headings, code blocks."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tests.docs.not_run import BEGINNINGS
from tests.house import committed_files, project_files, read

LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
EXAMPLE = re.compile(r"<!-- example: ([\w-]+) -->\n```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Block:
    """A fenced block: where it begins, its language, its text."""

    file: str
    line: int
    language: str
    text: str

    @property
    def to_run(self) -> str:
        """The text without the lines of ``not_run.py``. A YAML document counts as one line."""
        text = textwrap.dedent(self.text)
        return "\n".join(
            line
            for line in ([text] if self.language == "yaml" else text.splitlines())
            if not line.startswith(BEGINNINGS)
        )


def markdown_files() -> list[str]:
    return [name for name in {*project_files(), *committed_files()} if name.endswith(".md") or name == "llms.txt"]


def links(name: str) -> Iterator[str]:
    """Targets of all links outside of code."""
    yield from LINK.findall(re.sub(r"`[^`\n]*`", "", FENCE.sub("", read(name))))


def anchors(name: str) -> set[str]:
    """The anchors of a file's headings, as web views of repositories make them."""
    found = set()
    for line in FENCE.sub("", read(name)).splitlines():
        if line.startswith("#"):
            title = line.lstrip("#").strip().lower()
            found.add(re.sub(r"[^\w\- ]", "", title).replace(" ", "-"))
    return found


def blocks(name: str) -> Iterator[Block]:
    text = read(name)
    for found in FENCE.finditer(text):
        yield Block(name, text.count("\n", 0, found.start()) + 1, found.group(1), found.group(2))


def typed(name: str, piece: str) -> str:
    """The one block of a page that contains ``piece``. Run all of it. Write both arguments out: test_blocks.py looks for them."""
    found = [block for block in blocks(name) if block.language != "python" and piece in " ".join(block.text.split())]
    assert len(found) == 1, f"{len(found)} blocks of {name} contain {piece!r}"
    return found[0].to_run


def examples(name: str) -> dict[str, str]:
    """The named Python examples of a file."""
    return dict(EXAMPLE.findall(read(name)))


def rows(name: str, heading: str = "") -> list[list[str]]:
    """The cells of a page's tables, or of those under one heading, without the tables' heads."""
    text = read(name).partition(heading)[2].partition("\n## ")[0] if heading else read(name)
    table = [line for line in text.splitlines() if line.startswith("|")]
    rules = [at for at, line in enumerate(table) if set(line) <= set("|- ")]
    heads = {at - shift for at in rules for shift in (0, 1)}
    return [line.strip("| ").split(" | ") for at, line in enumerate(table) if at not in heads]


def at_ports(text: str, ports: Sequence[int]) -> str:
    """A program of the docs with 7101 and the ports after it replaced."""
    return re.sub(r"\b710([1-9])\b", lambda found: str(ports[int(found[1]) - 1]), text)
