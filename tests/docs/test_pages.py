"""Runs the self-contained examples in the docs and checks their output."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

from tests.docs.markdown import examples
from tests.docs.support_pages import ELSEWHERE, PRINTED


@pytest.mark.parametrize("page", PRINTED)
def test_every_example_is_covered(page: str) -> None:
    assert set(examples(f"docs/{page}.md")) == {*PRINTED[page], *ELSEWHERE.get(page, ())}


@pytest.mark.parametrize(("page", "name"), [(page, name) for page, programs in PRINTED.items() for name in programs])
def test_example_output(
    page: str, name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / f"example_{name}.py"
    program.write_text(examples(f"docs/{page}.md")[name])
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(program), run_name="__main__")
    lines = capsys.readouterr().out.splitlines()
    expected = PRINTED[page][name]
    assert len(lines) == len(expected), lines
    for line, wanted in zip(lines, expected, strict=True):
        assert line == wanted or re.fullmatch(wanted, line), line
