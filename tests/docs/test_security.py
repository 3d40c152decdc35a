"""Runs the commands and the example in docs/security.md."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

import tenure
from tenure.cluster import Tls
from tenure.cluster.net.secrets import SECRET_MIN_BYTES, parse_secrets
from tenure.cluster.protocol import limits
from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, needs
from tests.support.nodes import free_ports
from tests.support.project_files import read


def check_files(tmp_path: Path) -> None:
    made = {path.name for path in tmp_path.iterdir()}
    assert made >= {"ca.pem", "node.pem", "node.key", "client.pem", "client.key", "client.secrets", "operator.secrets"}
    assert stat.S_IMODE((tmp_path / "node.secrets").stat().st_mode) == 0o600
    secrets = {
        name: parse_secrets((tmp_path / f"{name}.secrets").read_bytes(), name) for name in ("client", "operator")
    }
    assert [secrets["operator"].named(role) for role in ("peer", "client", "admin")] == [False, True, True]


def test_documented_limits_are_the_real_ones() -> None:
    page = read("docs/security.md")
    for text in (
        f"at least {SECRET_MIN_BYTES} bytes",
        f"{limits.CONNECTIONS_MAX:,} client connections",
        f"{limits.WAITERS_MAX:,} waiting requests",
        f"{limits.SESSIONS_SERVED_MAX:,} sessions ({limits.SESSIONS_PER_CONNECTION_MAX:,} per connection)",
        f"{limits.OUTPUT_BUFFER_MAX_BYTES >> 20} MiB of unread replies",
    ):
        assert text in page


@pytest.mark.shows("O28")
def test_certificates_for_standalone_nodes_keep_a_client_from_posing_as_a_node(tmp_path: Path) -> None:
    needs("openssl")
    with Reader(tmp_path) as reader:
        reader.run(typed("docs/standalone.md", "umask").replace("DNS:tenure-0.tenure", "IP:127.0.0.1"))
    of_node, of_client = (Tls(*[str(tmp_path / name)] * 3) for name in ("node.pem", "client.pem"))
    real, false = (f"127.0.0.1:{port}" for port in free_ports(2))
    secret = "a long random secret"
    with (
        tenure.join(real, single=True, ephemeral=True, secret=secret, tls=of_node),
        tenure.join(false, single=True, ephemeral=True, secret=secret, tls=of_client),
    ):
        tenure.connect(real, secret=secret, tls=of_client, timeout=30).close()
        with pytest.raises(tenure.errors.AuthenticationError, match="not valid for"):
            tenure.connect(false, secret=secret, tls=of_client, timeout=30)


def test_documented_secrets_and_certificates_work(tmp_path: Path) -> None:
    needs("openssl")
    with Reader(tmp_path, TENURE_TIMEOUT="30") as reader:
        reader.run(typed("docs/security.md", "umask"))
        reader.run(typed("docs/security.md", "openssl req"))
        check_files(tmp_path)
        node, lock = typed("docs/security.md", "tenure node").splitlines()
        reader.start(node)
        reader.start(node.replace("7101", "7102", 1))
        reader.start(node.replace("7101", "7103", 1))
        reader.save("backup.sh", "#!/bin/sh\necho saved")
        assert "saved" in reader.run(lock)
        reader.save("example.py", examples("docs/security.md")["tls-client"])
        assert reader.run("python -W error example.py") == "Acquired the lease over TLS\n"
