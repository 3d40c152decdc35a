"""Tests the validation of listen and advertise addresses."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tenure.cluster.config import NodeConfig
from tenure.cluster.net import check_exposure
from tenure.cluster.net.secrets import Secrets
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError

NONE = Secrets.of(None)
LOOPBACK = Address.parse("127.0.0.1:7101")
SOCKET = Address.parse("unix:/run/tenure.sock")
OPEN = Address.parse("0.0.0.0:7101")
LAN = Address.parse("10.0.0.5:7101")


def test_local_addresses_need_no_secret() -> None:
    check_exposure([LOOPBACK], NONE, None, False)
    check_exposure([LOOPBACK, SOCKET], NONE, None, False)
    check_exposure([Address.parse("[::1]:7101")], NONE, None, False)


@pytest.mark.parametrize(
    "listen", [[OPEN], [LAN], [SOCKET, LAN], [Address.parse("[::]:7101")], [Address.parse("db1:7101")]]
)
def test_external_address_needs_secret_tls_or_insecure(listen: list[Address]) -> None:
    with pytest.raises(UsageError, match="no secret") as caught:
        check_exposure(listen, NONE, None, False)
    assert "--insecure" in caught.value.hint
    check_exposure(listen, Secrets.of("s" * 16), None, False)
    check_exposure(listen, NONE, object(), False)
    check_exposure(listen, NONE, None, True)


@pytest.mark.parametrize("listen", [OPEN, Address.parse("[::]:7101")])
def test_wildcard_address_cannot_be_advertised(listen: Address) -> None:
    config = NodeConfig(listen, single=True, insecure=True)
    with pytest.raises(UsageError, match="is a wildcard address") as caught:
        config.check()
    assert "--advertise" in caught.value.hint
    replace(config, advertise=LAN).check()
    with pytest.raises(UsageError, match="is a wildcard address"):
        replace(config, listen=LAN, advertise=listen).check()


@pytest.mark.parametrize(
    "text", ["unix:/tmp/a\0b", "a\0b:7101", "unix:/tmp/\ud800", "\ud800:7101", None, 7101, b"127.0.0.1:7101"]
)
def test_invalid_address_error_names_argument(text: Any) -> None:
    with pytest.raises(UsageError, match="listen"):
        Address.parse(text, what="listen")


@pytest.mark.shows("H7")
@pytest.mark.parametrize(
    ("text", "read"),
    [("Node1.Example:7101", "node1.example:7101"), ("[0:0::0:1]:7101", "[::1]:7101"), ("unix:/Run/a", "unix:/Run/a")],
)
def test_addresses_are_normalized(text: str, read: str) -> None:
    assert str(Address.parse(text)) == read
