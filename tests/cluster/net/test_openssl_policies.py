"""If the system's configuration of OpenSSL forbids what a Raft group needs, the error says so."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.cluster.net.support import addresses

pytestmark = pytest.mark.shows("S9")

SECRET = "s" * 32
FOR_TLS = "openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\n"
POLICIES = {
    "only TLS 1.2": FOR_TLS + "MaxProtocol = TLSv1.2",
    "only RSA": FOR_TLS + "SignatureAlgorithms = rsa_pss_rsae_sha256",
    "only P-384": FOR_TLS + "Groups = secp384r1",
    "no provider": "openssl_conf = a\n[a]\nalg_section = b\n[b]\ndefault_properties = provider=missing",
}
PROGRAM = f"""
import sys, tenure
side, address = sys.argv[1:]
try:
    if side == "client":
        coordinator = tenure.connect(address, secret="{SECRET}", timeout=30)
    else:
        coordinator = tenure.join(address, single=True, ephemeral=True, secret="{SECRET}")
    print("served" if coordinator.acquire("a") else "busy")
except tenure.CoordinationError as error:
    print(type(error).__name__, error)
"""


def outcome(policy: str, side: str, address: str, directory: Path) -> str:
    (directory / "openssl.cnf").write_text(POLICIES[policy] + "\n")
    variables = environ() | {"OPENSSL_CONF": str(directory / "openssl.cnf")}
    command = [sys.executable, "-c", PROGRAM, side, address]
    return subprocess.check_output(command, cwd=directory, env=variables, text=True, timeout=120)


@pytest.mark.parametrize("policy", ["only TLS 1.2", "only RSA", "no provider"])
def test_node_does_not_start(policy: str, tmp_path: Path) -> None:
    error = outcome(policy, "node", addresses(1)[0], tmp_path)
    assert error.startswith("UsageError")
    assert "OPENSSL_CONF" in error


@pytest.mark.parametrize(
    ("policy", "kind"), [("only TLS 1.2", "UsageError"), ("only RSA", "AuthenticationError"), ("only P-384", "served")]
)
def test_client_is_served_or_names_the_cause(policy: str, kind: str, tmp_path: Path) -> None:
    (address,) = addresses(1)
    with tenure.join(address, single=True, ephemeral=True, secret=SECRET):
        printed = outcome(policy, "client", address, tmp_path)
    assert printed.startswith(kind)
    assert kind == "served" or "OPENSSL_CONF" in printed
