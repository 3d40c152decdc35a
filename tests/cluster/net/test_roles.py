"""Tests per-role secrets (G6), the secret file format, and that no message reveals a secret (G3)."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest

from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.net import open_client
from tenure.cluster.net.secrets import ROLES, SECRET_MAX_BYTES, Secrets, parse_secrets
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Hello
from tenure.runtime.address import Address
from tenure.runtime.errors import AuthenticationError, UsageError
from tests.cluster.net.support import Node, addresses, client, formed, mesh, run, until

pytestmark = pytest.mark.quick

SECRETS = {role: f"the secret of every {role} here" for role in ROLES}
ADMIN = Hello("admin", "operator:1", b"a" * 16)


def hello_of(role: str, node_id: str) -> Hello:
    return Hello(role, node_id if role == "peer" else f"{role}:1", role.encode().ljust(16))


@pytest.mark.shows("G6")
def test_secret_is_valid_only_for_its_role(caplog: pytest.LogCaptureFixture) -> None:
    async def work(env: RealEnv) -> None:
        low, high = addresses(2)
        node = Node(env, low, [high], secret=SECRETS)
        await node.net.start()
        at = Address.parse(low)
        for role in ROLES:
            for shown in ROLES:
                hello, secret = hello_of(role, high), SECRETS[shown].encode()
                if role == shown:
                    connection, welcome = await open_client(env, at, hello, [secret], 8.0)
                    assert welcome.node_id == low
                    connection.close()
                    continue
                with pytest.raises(AuthenticationError, match=f"different secrets for the role {role}"):
                    await open_client(env, at, hello, [secret], 8.0)
        await node.stop()

    with caplog.at_level(logging.DEBUG):
        run(work)
    assert "have different secrets for the role admin" in caplog.text
    assert not [secret for secret in SECRETS.values() if secret in caplog.text]


def test_nodes_with_a_secret_for_each_role_find_each_other() -> None:
    async def work(env: RealEnv) -> None:
        nodes = await mesh(env, 3, secret=SECRETS)
        await formed(nodes)
        for node in nodes:
            await node.stop()

    run(work)


def test_role_without_secret_is_disabled(caplog: pytest.LogCaptureFixture) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, secret={role: SECRETS[role] for role in ("peer", "client")})
        at = Address.parse(node.address)
        for secret in (SECRETS["admin"].encode(), SECRETS["client"].encode()):
            with pytest.raises(AuthenticationError, match="no secret for the role admin"):
                await open_client(env, at, ADMIN, [secret], 8.0)
        connection, _ = await open_client(env, at, client(), [SECRETS["client"].encode()], 8.0)
        connection.close()
        await until(lambda: len(node.ends) == 1, "gone")
        await node.stop()

    with caplog.at_level(logging.INFO):
        run(work)
    assert "code=role-closed" in caplog.text


@pytest.mark.shows("O30")
def test_repeated_refusal_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """The name makes no difference, because a stranger could otherwise use up the log's limit."""

    def levels(module: str = "node_network") -> list[str]:
        refusals = [each for each in caplog.records if "handshake.refused" in each.getMessage()]
        return [each.levelname for each in refusals if each.name == f"tenure.cluster.net.{module}"]

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, secret=SECRETS)
        connector = TcpConnector([node.address], Secrets.of("a wrong guess at the secret"))
        for name in "abc":
            with pytest.raises(AuthenticationError):
                await connector.open(env, node.address, replace(ADMIN, node_id=name))
        await until(lambda: len(levels()) == 3, "the node has seen every attempt")
        await node.stop()

    with caplog.at_level(logging.DEBUG):
        run(work)
    assert levels() == ["WARNING", "DEBUG", "DEBUG"]
    assert levels("connection") == ["WARNING"]


def test_one_secret_serves_every_role() -> None:
    secrets = Secrets.of("one for all of them")
    assert {secrets.of_role(role) for role in ROLES} == {(b"one for all of them",)}
    assert all(Secrets.of(None).of_role(role) == () for role in ROLES)
    assert not Secrets.of(None)


def test_client_without_role_secret_fails_before_connecting() -> None:
    async def work(env: RealEnv) -> None:
        connector = TcpConnector(["127.0.0.1:1"], Secrets.of({"client": SECRETS["client"]}))
        with pytest.raises(UsageError, match="no secret for the role admin") as caught:
            await connector.open(env, "127.0.0.1:1", ADMIN)
        assert "'admin: SECRET'" in caught.value.hint

    run(work)


def test_a_node_needs_the_secret_of_peers() -> None:
    async def work(env: RealEnv) -> None:
        with pytest.raises(UsageError, match="no secret for the role peer"):
            Node(env, addresses(1)[0], secret={"client": SECRETS["client"]})

    run(work)


def test_a_file_holds_one_secret_or_one_for_each_role() -> None:
    assert parse_secrets(b"  correct horse battery\n", "f").of_role("admin") == (b"correct horse battery",)
    text = (
        b"# of the raft group\npeer: "
        + b"p" * 16
        + b"\n\n  client:"
        + b"c" * 32
        + b"  \nadmin : "
        + b"a" * SECRET_MAX_BYTES
        + b"\n"
    )
    secrets = parse_secrets(text, "f")
    assert [secrets.of_role(role) for role in ROLES] == [(b"p" * 16,), (b"c" * 32,), (b"a" * SECRET_MAX_BYTES,)]
    assert parse_secrets(b"client: " + b"c" * 16, "f").named("client")
    assert not parse_secrets(b"client: " + b"c" * 16, "f").named("admin")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b"", "f: the secret is 0 bytes long"),
        (b"hunter2 hunter2", "f: the secret is 15 bytes long"),
        (b"h" * (SECRET_MAX_BYTES + 1), "f: the secret is 4097 bytes long"),
        (b"client: hunter2\n", "f, line 1: the secret is 7 bytes long"),
        (b"client: hunter2hunter2hunter2\nhunter2: hunter2hunter2\n", "f, line 2 does not start with a role"),
        (b"pear: hunter2hunter2hunter2\n", "f, line 1 does not start with a role"),
        (
            b"# hunter2\n\npear: hunter2hunter2hunter2\nclient: hunter2hunter2hunter2\n",
            "f, line 3 does not start with a role",
        ),
        (b"peer=hunter2hunter2hunter2\nclient=hunter2hunter2hunter2\n", "f, line 1 does not start with a role"),
        (b"hunter2hunter2hunter2\nclient: hunter2hunter2hunter2\n", "f, line 1 does not start with a role"),
        (b"-----BEGIN PRIVATE KEY-----\nhunter2hunter2hunter2\n", "f, line 1 does not start with a role"),
        (b"".join(b"peer: hunter2hunter2hunter%d\n" % n for n in range(5)), "the role peer has more than 4 secrets"),
    ],
)
@pytest.mark.shows("G3")
def test_invalid_secret_file_is_rejected_without_revealing_it(text: bytes, message: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_secrets(text, "f")
    assert message in str(caught.value)
    assert "hunter2" not in str(caught.value)
    assert "hunter2" not in repr(Secrets.of("hunter2" * 3))


@pytest.mark.shows("H4")
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_secret_file_tolerates_editor_encodings(encoding: str, line_end: str) -> None:
    """A byte order mark, a capitalized role or a comment must not turn the file into one secret for all roles."""
    roles = line_end.join(["# keep this safe", "Peer: " + "p" * 16, "CLIENT: " + "c" * 16, ""]).encode(encoding)
    secrets = parse_secrets(roles, "f")
    assert secrets.pairs() == [("peer", b"p" * 16), ("client", b"c" * 16)]
    alone = line_end.join(["", "# keep this safe", " " + "s" * 16, ""]).encode(encoding)
    assert {parse_secrets(alone, "f").of_role(role) for role in ROLES} == {(b"s" * 16,)}


def test_secret_argument_accepts_file_contents() -> None:
    text = "peer: one secret for peers\nclient: another for clients\n"
    for given in (text, text.encode()):
        assert Secrets.of(given).of_role("client") == (b"another for clients",)
    for given in ("one for all roles\n", b"one for all roles\n", "one for all roles"):
        assert Secrets.of(given).of_role("client") == (b"one for all roles",)
    assert Secrets.of({"peer": "one secret for peers\n"}).of_role("peer") == (b"one secret for peers",)
    with pytest.raises(UsageError, match="several lines"):
        Secrets.of({"peer": text})


def test_every_form_takes_a_new_and_an_old_secret() -> None:
    new = "n" * 16
    old = "o" * 16
    for given in ([new, old, new], f"{new}\n# until May\n{old}\n", {"peer": (new, old)}, f"peer: {new}\npeer: {old}"):
        assert Secrets.of(given).of_role("peer") == (new.encode(), old.encode())


def test_the_short_end_of_a_wrapped_secret_is_no_secret_of_its_own() -> None:
    with pytest.raises(UsageError, match="line 2: the secret is 4 bytes long"):
        Secrets.of("x" * 64 + "\nxx==")


def test_binary_data_is_a_single_secret() -> None:
    data = b"\x80peer: \n\x01\x02client\n" + bytes(range(16))
    assert parse_secrets(data, "f").of_role("admin") == (data,)


@pytest.mark.shows("O27")
@pytest.mark.parametrize(
    "given", ["s" * 15, b"\x80", ["s" * 16, "a"], "peer: a", {"admin": "a"}, {"peer": ["s" * 16, "a"]}]
)
def test_short_secret_is_refused_in_every_form(given: object) -> None:
    with pytest.raises(UsageError, match="must have 16 to"):
        Secrets.of(given)
