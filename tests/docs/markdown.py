"""Helpers that extract links, headings, tables and code blocks from the project's Markdown files."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tests.docs.not_run import BEGINNINGS
from tests.support.project_files import project_files, read

LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
EXAMPLE = re.compile(r"<!-- example: ([\w-]+) -->\n```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Block:
    """A fenced code block in a Markdown file."""

    file: str
    line: int
    language: str
    text: str

    @property
    def to_run(self) -> str:
        """The block's text without the lines listed in ``not_run.py``. A YAML document counts as one line."""
        text = textwrap.dedent(self.text)
        return "\n".join(
            line
            for line in ([text] if self.language == "yaml" else text.splitlines())
            if not line.startswith(BEGINNINGS)
        )


def markdown_files() -> list[str]:
    return [name for name in project_files() if name.endswith(".md") or name == "llms.txt"]


def links(name: str) -> Iterator[str]:
    """Yield the target of every link that is not inside code."""
    yield from LINK.findall(re.sub(r"`[^`\n]*`", "", FENCE.sub("", read(name))))


def anchors(name: str) -> set[str]:
    """Return the anchors of a file's headings, and those that it defines in HTML."""
    text = FENCE.sub("", read(name))
    headings = [line.lstrip("#").strip() for line in text.splitlines() if line.startswith("#")]
    return {*map(anchor_of, headings), *re.findall(r'<a id="([^"]+)">', text)}


def anchor_of(title: str) -> str:
    """Return the anchor that GitHub generates for a heading."""
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


def blocks(name: str) -> Iterator[Block]:
    text = read(name)
    for found in FENCE.finditer(text):
        yield Block(name, text.count("\n", 0, found.start()) + 1, found.group(1), found.group(2))


def typed(name: str, piece: str) -> str:
    """Return the commands of the only block on a page that contains ``piece``.

    Pass both arguments as string literals, because test_blocks.py searches the tests for these calls to check that
    every block is run.
    """
    found = [block for block in blocks(name) if block.language != "python" and piece in " ".join(block.text.split())]
    assert len(found) == 1, f"{len(found)} blocks of {name} contain {piece!r}"
    return found[0].to_run


def section(name: str, heading: str = "") -> str:
    """Return a page, or only its text under ``heading``. The text under the title ends at the first section."""
    if not heading:
        return read(name)
    _, found, rest = read(name).partition(heading)
    assert found, f"{name} has no heading {heading!r}"
    level = max(2, heading.index(" "))
    return re.split(rf"\n#{{2,{level}}} ", rest)[0]


def examples(name: str, heading: str = "") -> dict[str, str]:
    """Return a file's Python examples by name, or only those under ``heading``."""
    return dict(EXAMPLE.findall(section(name, heading)))


def mail_helper() -> dict[str, str]:
    """Return the file that every printed program needs if it sends mail."""
    return {"mailer.py": examples("docs/jobs/steps.md")["mailer"]}


def rows(name: str, heading: str = "") -> list[list[str]]:
    """Return the body rows of a page's tables, or only of the tables under ``heading``."""
    table = [line for line in section(name, heading).splitlines() if line.startswith("|")]
    rules = [at for at, line in enumerate(table) if set(line) <= set("|- ")]
    heads = {at - shift for at in rules for shift in (0, 1)}
    return [line.strip("| ").split(" | ") for at, line in enumerate(table) if at not in heads]


def at_ports(text: str, ports: Sequence[int]) -> str:
    """Replace the ports 7101 to 7109 in an example with ``ports``."""
    return re.sub(r"\b710([1-9])\b", lambda found: str(ports[int(found[1]) - 1]), text)
