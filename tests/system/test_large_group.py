"""A large service starts for the first time, with a process for each replica."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.system.large_group import form_one_group


@pytest.mark.campaign
@pytest.mark.shows("N36", "O33")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("tls", [False, True], ids=["a secret", "certificates"])
def test_fifty_replicas_form_one_group(tmp_path: Path, tls: bool) -> None:
    form_one_group(tmp_path, tls)
