"""The program with which any task queue gets periodic tasks."""

from __future__ import annotations

from pathlib import Path

from tests.integrations.support import run_page


def test_the_program_of_the_page_runs(tmp_path: Path) -> None:
    run_page("docs/integrations/others.md", tmp_path, "task sent")
