"""The public names, signatures and commands only change on purpose."""

from __future__ import annotations

import re

import pytest

from tests.project.public_api import SNAPSHOT, describe

pytestmark = pytest.mark.quick


def test_public_api_matches_the_snapshot() -> None:
    now, stored = set(describe()), set(SNAPSHOT.read_text().splitlines())
    changes = [f"- {line}" for line in sorted(stored - now)] + [f"+ {line}" for line in sorted(now - stored)]
    advice = (
        "If this is intended, run python -m tests.project.public_api. "
        "If a working program can notice it, also add an upgrade step to CHANGELOG.md."
    )
    assert not changes, "\n".join(["The public API has changed:", *changes, advice])


def test_no_public_signature_has_a_private_parameter() -> None:
    private_parameter = re.compile(r"(\(|, )\*{0,2}_\w*[=,)]")
    assert not [line for line in SNAPSHOT.read_text().splitlines() if private_parameter.search(line)]
