"""Sends malicious messages to a real node, which must run no injected code (G6)."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

import tenure
from tests.cluster.net.attackers import (
    messages,
    refusal_of,
    send_and_read,
)
from tests.support.nodes import NodeGroup


@pytest.mark.shows("G6")
def test_malicious_first_messages_are_rejected(tmp_path: Path) -> None:
    bomb = tmp_path / "the bomb went off"
    with NodeGroup(tmp_path, size=1) as group:
        (node,) = group.nodes
        codes = [
            refusal_of(send_and_read(node.address, payload))
            for payload in messages(bomb, random.Random(6))
            if len(payload) >= 4
        ]
        assert set(codes) <= {"protocol", "member", "identity", "acceptor-lacks-secret", ""}
        assert codes.count("protocol") + codes.count("acceptor-lacks-secret") > len(codes) * 3 // 4
        with tenure.connect(node.address) as coordinator:
            assert coordinator.acquire("after") is not None
        assert "Traceback" not in node.log()
    assert not bomb.exists()
