"""Run the example in docs/integrations/others.md, which adds periodic tasks to any task queue."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integrations.support import run_documented_example


@pytest.mark.quick
def test_documented_example_runs(tmp_path: Path) -> None:
    run_documented_example("docs/integrations/others.md", tmp_path, "task sent")
