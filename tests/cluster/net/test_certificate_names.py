"""Tests matching a host against a certificate's DNS names, wildcards and IP addresses."""

from __future__ import annotations

import pytest

from tenure.cluster.net.tls import _matches


@pytest.mark.parametrize(
    ("kind", "value", "host", "is_it"),
    [
        ("DNS", "Node-1.Example", "node-1.example", True),
        ("DNS", "*.example", "node-1.example", True),
        ("DNS", "*.example", "a.b.example", False),
        ("DNS", "*.example", "example", False),
        ("DNS", "127.0.0.1", "127.0.0.1", True),
        ("IP Address", "::1", "0:0::1", True),
        ("IP Address", "10.0.0.1", "10.0.0.10", False),
        ("IP Address", "10.0.0.1", "node-1", False),
        ("email", "node-1", "node-1", False),
    ],
)
def test_certificate_name_matching(kind: str, value: str, host: str, is_it: bool) -> None:
    assert _matches(kind, value, host) is is_it
