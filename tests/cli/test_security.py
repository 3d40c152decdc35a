"""Tests for the CLI against a real Raft group with TLS and a secret for each role (scenarios G3 and G6).

They check what each role may do, the errors for rejected clients, and that no secret appears in a log or an error.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from tenure import connect
from tenure.cluster.net.tls import Tls
from tenure.errors import AuthenticationError, UsageError
from tests.cli.support_cli import WITHIN_S, is_one_line, status_with_quorum, tenure
from tests.support import eventually
from tests.support.certificates import HOST, Authority, options
from tests.support.nodes import NodeGroup

SECRETS = {
    role: base64.b64encode(f"the {role} secret, 32 bytes of it".encode()).decode()
    for role in ("peer", "client", "admin")
}


class SecuredGroup:
    """A secured Raft group, with the certificates and secret files of its clients."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.authority = Authority(directory)
        self.node = self.authority.issue("node", HOST)
        self.client = self.authority.issue("client")
        self.everything = self._secrets("all", *SECRETS)
        self.operator = self._secrets("operator", "client", "admin")
        self.user = self._secrets("user", "client")
        self.outputs: list[str] = []
        access: dict[str, Any] = {"secret": {"client": SECRETS["client"]}, "tls": self.client}
        secured = [
            "--secret-file",
            self.everything,
            *options(self.node),
            "--log-level",
            "debug",
            "--durability",
            "process",
        ]
        self.group = NodeGroup(directory, options=secured, **access)

    def _secrets(self, name: str, *roles: str) -> str:
        path = self.directory / f"{name}.secrets"
        path.write_text("".join(f"{role}: {SECRETS[role]}\n" for role in roles))
        return str(path)

    def run(self, *arguments: str, secrets: str | None = None, tls: Tls | None = None) -> tuple[int, str, str]:
        more = ["--secret-file", secrets] if secrets else []
        more += options(tls) if tls else []
        at = arguments.index("--") if "--" in arguments else len(arguments)
        line = [*arguments[:at], "--connect", self.group.endpoints, *more, *arguments[at:]]
        result = tenure(line, self.directory)
        self.outputs += [result.stdout, result.stderr]
        return result.returncode, result.stdout, result.stderr

    def status(self) -> Any:
        line = ["--json", "--connect", self.group.endpoints, "--secret-file", self.user, *options(self.client)]
        result = status_with_quorum(line, self.directory)
        self.outputs += [result.stdout, result.stderr]
        return json.loads(result.stdout)


@pytest.fixture(scope="module")
def secured_group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredGroup]:
    secured_group = SecuredGroup(tmp_path_factory.mktemp("secured"))
    with secured_group.group:
        yield secured_group


@pytest.mark.shows("G6", "O30")
def test_each_role_can_run_its_commands(secured_group: SecuredGroup) -> None:
    assert secured_group.run("lock", "job", "--", "true", secrets=secured_group.user, tls=secured_group.client)[0] == 0
    assert secured_group.status()["has_quorum"]
    status, out, err = secured_group.run(
        "revoke", "job", "--force", secrets=secured_group.operator, tls=secured_group.client
    )
    assert (status, out) == (0, "0 leases of job revoked\n"), err
    logged = "lease.revoke_requested name=job slot=None token=None force=True by="
    eventually(lambda: any(logged in node.log() for node in secured_group.group.nodes), WITHIN_S)


@pytest.mark.shows("G6")
def test_rejected_client_gets_one_line_error(secured_group: SecuredGroup) -> None:
    theirs = Authority(secured_group.directory, "theirs").issue("client", ca=secured_group.authority.ca)
    expired = secured_group.authority.issue("expired", ends_in=timedelta(seconds=-60))
    wrong = secured_group.directory / "wrong.secrets"
    wrong.write_text("hunter2hunter2hunter2hunter2")
    as_admin = secured_group.directory / "pretender.secrets"
    as_admin.write_text(f"admin: {SECRETS['client']}\n")
    cases: list[tuple[tuple[str, ...], str | None, Tls | None, int, str]] = [
        (("status",), secured_group.user, theirs, 1, "rejected this side's certificate or TLS settings"),
        (("status",), secured_group.user, expired, 1, "certificate expired"),
        (("status",), secured_group.user, None, 1, "it requires a certificate"),
        (("status",), None, secured_group.client, 1, "requires a secret"),
        (("status",), str(wrong), secured_group.client, 1, "different secrets for the role client"),
        (("revoke", "job"), secured_group.user, secured_group.client, 2, "no secret for the role admin"),
        (("revoke", "job"), str(as_admin), secured_group.client, 1, "different secrets for the role admin"),
    ]
    for arguments, secrets, tls, status, text in cases:
        returned, out, err = secured_group.run(*arguments, "--timeout", "8", secrets=secrets, tls=tls)
        assert (returned, out) == (status, ""), err
        assert is_one_line(err), err
        assert text in err
    assert secured_group.status()["has_quorum"], "the group is unharmed"


@pytest.mark.shows("G3")
def test_no_secret_and_no_key_is_in_any_log_or_error(secured_group: SecuredGroup) -> None:
    """Check the debug logs and the command output that the earlier tests in this module produced."""
    keys = [
        line
        for tls in (secured_group.node, secured_group.client)
        for line in Path(tls.key).read_text().splitlines()
        if "-----" not in line
    ]
    hidden = [*SECRETS.values(), *(secret.encode().hex() for secret in SECRETS.values()), "hunter2", *keys]
    logs = [node.log() for node in secured_group.group.nodes]
    assert all("handshake.refused" in log for log in logs) or len("".join(logs)) > 1000
    for text in (*logs, *secured_group.outputs):
        assert not [secret for secret in hidden if secret in text]
        assert "Traceback" not in text


def test_credentials_can_come_from_environment(secured_group: SecuredGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {
        "TENURE_CONNECT": secured_group.group.endpoints,
        "TENURE_SECRET_FILE": secured_group.user,
        "TENURE_TLS_CERT": secured_group.client.cert,
        "TENURE_TLS_KEY": secured_group.client.key,
        "TENURE_TLS_CA": secured_group.client.ca,
    }
    status_with_quorum([], secured_group.directory, env=variables)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with connect(timeout=30) as coordinator:
        eventually(lambda: coordinator.status().has_quorum, WITHIN_S)
    with pytest.raises(AuthenticationError, match="different secrets"):
        connect(secret="an argument counts first", timeout=30)
    connect(secured_group.group.endpoints, timeout=30).close()
    monkeypatch.delenv("TENURE_SECRET_FILE")
    with pytest.raises(AuthenticationError, match=r"requires a secret.*secret= or --secret-file"):
        connect(secured_group.group.endpoints, tls=secured_group.client, timeout=30)
    monkeypatch.delenv("TENURE_TLS_KEY")
    with pytest.raises(UsageError, match="missing TENURE_TLS_KEY"):
        connect()


def test_revocation_on_a_store_is_shown_at_the_level_info(tmp_path: Path) -> None:
    result = tenure(["revoke", "job", "--connect", "memory:", "--log-level", "info"], tmp_path)
    assert "lease.revoke_requested name=job" in result.stderr
