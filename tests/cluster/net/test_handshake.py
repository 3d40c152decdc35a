"""Tests the handshake without I/O: authentication, rejections, and replay and reflection attacks."""

from __future__ import annotations

import hashlib
import hmac
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tenure.cluster.net.handshake import (
    NONCE_BYTES,
    AcceptorHandshake,
    DialerHandshake,
    Refused,
    fingerprints,
    hello_fields,
    prove,
    transcript,
)
from tenure.cluster.net.secrets import SECRETS_PER_ROLE_MAX, Secret, Secrets
from tenure.cluster.platform.ports import Hello, Welcome
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.limits import HANDSHAKE_MAX_BYTES, PROTOCOL_VERSION
from tenure.runtime.errors import AuthenticationError, CoordinationError, ProtocolError, UsageError
from tests.cluster.net.support import quick, shake

SECRET = b"a long random secret"
NODE = Hello("peer", "10.0.0.2:7101", b"N" * 16, b"C" * 16, {"peers": ["10.0.0.1:7101"], "blank": False})
CLIENT = Hello("client", "web-1:4711", b"K" * 16)
PEER = Hello("peer", "10.0.0.1:7101", b"P" * 16, b"C" * 16, {"blank": True})
OTHER_CLUSTER_CLIENT = Hello("client", "web-2:1", b"K" * 16, b"D" * 16)
RAISED = Hello("peer", "10.0.0.4:7101", b"R" * 16, b"C" * 16, {"group_level": 9}, level=9)
TWIN = Hello("peer", NODE.node_id, b"Z" * 16)
HIGHER_PEER = Hello("peer", "10.0.0.3:7101", b"Q" * 16, b"C" * 16)


def nonce(number: int) -> bytes:
    return number.to_bytes(NONCE_BYTES, "big")


def dialer(hello: Hello = CLIENT, secret: bytes | None = SECRET, number: int = 1, **more: Any) -> DialerHandshake:
    return DialerHandshake(hello, [] if secret is None else [secret], nonce(number), **more)


def acceptor(
    own: Hello = NODE, secret: Secret = SECRET, number: int = 2, refuse: Refused | None = None
) -> AcceptorHandshake:
    welcome = Welcome(own.node_id, own.cluster_id, 7, "10.0.0.9:1")
    return AcceptorHandshake(own, Secrets.of(secret), nonce(number), lambda hello: refuse, lambda hello: welcome)


def refusals(one: DialerHandshake, two: AcceptorHandshake) -> tuple[Refused, Refused]:
    """Run a failing handshake, and return the dialer's and the acceptor's ``Refused`` errors."""
    sides, payload, turn = (two, one), one.start(), 0
    while True:
        try:
            payload = sides[turn].receive(payload) or b""
        except Refused as refused:
            with pytest.raises(Refused) as peer_refusal:
                sides[1 - turn].receive(refused.error_message or b"")
            assert peer_refusal.value.error_message is None, "a refusal is not answered"
            return (peer_refusal.value, refused) if turn == 0 else (refused, peer_refusal.value)
        turn = 1 - turn


# Successful handshakes.


@pytest.mark.parametrize("secret", [SECRET, None])
@pytest.mark.parametrize("hello", [CLIENT, Hello("admin", "ops", b"A" * 16), HIGHER_PEER])
def test_both_sides_learn_who_the_other_is(hello: Hello, secret: bytes | None) -> None:
    one, two = dialer(hello, secret), acceptor(secret=secret)
    shake(one, two)
    assert one.done
    assert two.done
    assert two.other == hello
    assert one.other == NODE
    assert one.welcome == Welcome(NODE.node_id, NODE.cluster_id, 7, "10.0.0.9:1")


OLD = b"o" * 16
NEW = b"n" * 16
LISTS = [[OLD], [NEW, OLD], [NEW], [b"a" * 16, b"b" * 16, b"c" * 16, NEW]]


@pytest.mark.parametrize("ours", LISTS)
@pytest.mark.parametrize("theirs", LISTS)
def test_sides_connect_exactly_if_they_share_a_secret(ours: list[bytes], theirs: list[bytes]) -> None:
    one = DialerHandshake(CLIENT, ours, nonce(1))
    two = acceptor(secret=theirs)
    if set(ours) & set(theirs):
        shake(one, two)
        assert two.done
    else:
        assert [each.code for each in refusals(one, two)] == ["secret", "secret"]
        assert not one.sent_last_message


@pytest.mark.parametrize("part", [slice(32), slice(32, 64), slice(64)])
def test_none_of_several_proofs_can_be_reflected(part: slice) -> None:
    two = acceptor(secret=[NEW, OLD])
    challenge = unpack(two.receive(dialer().start()) or b"")
    with pytest.raises(Refused, match="different secrets"):
        two.receive(pack([challenge[4][part]]))


def test_an_acceptor_cannot_try_more_secrets_than_a_role_may_have() -> None:
    one = dialer()
    challenge = unpack(acceptor().receive(one.start()) or b"")
    challenge[4] += bytes(SECRETS_PER_ROLE_MAX * 32)
    with pytest.raises(Refused, match="no valid proof"):
        one.receive(pack(challenge))


def test_fingerprints_of_one_secret_differ_between_roles_and_groups() -> None:
    secrets = Secrets.of(SECRET)
    assert len({each for group in ("aa", "bb") for each in fingerprints(secrets, group).values()}) == 6
    assert fingerprints(secrets, "") == {}


def test_lower_id_peer_must_confirm_connection() -> None:
    one, two = dialer(PEER), acceptor()
    shake(one, two)
    assert one.done
    assert not two.done
    assert two.receive(b"") is None
    assert two.done


def test_invalid_confirmation_is_rejected() -> None:
    one, two = dialer(PEER), acceptor()
    shake(one, two)
    with pytest.raises(Refused, match="expected an empty frame"):
        two.receive(pack([1]))


@pytest.mark.parametrize("known", [(b"", b"C" * 16), (b"C" * 16, b""), (b"", b"")])
def test_unknown_cluster_id_is_accepted(known: tuple[bytes, bytes]) -> None:
    one = dialer(Hello("client", "c", b"K" * 16, known[0]))
    two = acceptor(Hello("peer", NODE.node_id, b"N" * 16, known[1]))
    shake(one, two)
    assert one.done
    assert two.done


# Rejected handshakes, which report the same reason on both sides.


@pytest.mark.parametrize(
    ("one", "two", "code", "text", "kind"),
    [
        ({"secret": None}, {}, "dialer-lacks-secret", "web-1:4711 has none", AuthenticationError),
        ({}, {"secret": None}, "acceptor-lacks-secret", "node 10.0.0.2:7101 has none", AuthenticationError),
        ({"secret": b"some other secret"}, {}, "secret", "different secrets", AuthenticationError),
        ({"hello": OTHER_CLUSTER_CLIENT}, {}, "cluster", "different clusters", AuthenticationError),
        ({"expect": "10.0.0.9:1"}, {}, "identity", "identifies itself as 10.0.0.2:7101", AuthenticationError),
        ({"hello": TWIN}, {}, "duplicate", "this node's own", AuthenticationError),
        ({"hello": PEER}, {"refuse": Refused("member", "not a peer")}, "member", "not a peer", AuthenticationError),
        ({"hello": RAISED}, {}, "level", "uses level 9: upgrade 10.0.0.2:7101", ProtocolError),
        ({"hello": PEER}, {"own": RAISED}, "level", "uses level 9: upgrade 10.0.0.1:7101", ProtocolError),
        ({}, {"refuse": Refused("busy", "10 connections")}, "busy", "10 connections", ProtocolError),
    ],
)
def test_a_refusal_is_the_same_on_both_sides(
    one: dict[str, Any], two: dict[str, Any], code: str, text: str, kind: type[CoordinationError]
) -> None:
    calling, called = dialer(**one), acceptor(**two)
    near, far = refusals(calling, called)
    assert near.code == far.code == code
    assert near.text == far.text
    assert text in near.text
    assert not calling.done
    assert not called.done
    for refused in (near, far):
        error = refused.error()
        assert type(error) is kind
        assert error.hint
        assert error.applied == "no"
        assert SECRET.decode() not in str(error)


def test_a_dialer_sends_no_proof_to_another_cluster() -> None:
    one, two = dialer(OTHER_CLUSTER_CLIENT), acceptor()
    challenge = two.receive(one.start())
    with pytest.raises(Refused, match="different clusters"):
        one.receive(challenge or b"")


def test_acceptor_checks_cluster_id_independently() -> None:
    two = acceptor()
    hello = hello_fields(OTHER_CLUSTER_CLIENT, nonce(1))
    challenge = unpack(two.receive(pack(hello)) or b"")
    mac = prove(SECRET, b"tenure handshake 1: dialer\0", transcript(hello, challenge))
    with pytest.raises(Refused, match="different clusters"):
        two.receive(pack([mac]))


def test_handshake_matches_documentation() -> None:
    """The messages are built by hand from docs/internals/protocol.md, without the handshake module's helpers."""
    two = acceptor()
    hello = ["tenure", PROTOCOL_VERSION, "client", b"", "web-1:4711", b"K" * 16, nonce(1), {}, 1]
    challenge = unpack(two.receive(pack(hello)) or b"")
    node_id, cluster_id, incarnation, their_nonce, proof, info, level = challenge
    assert (node_id, cluster_id, incarnation, their_nonce) == (NODE.node_id, b"C" * 16, b"N" * 16, nonce(2))
    shared = pack([hello, [node_id, cluster_id, incarnation, their_nonce, info, level]])
    assert proof == hmac.new(SECRET, b"tenure handshake 1: acceptor\0" + shared, hashlib.sha256).digest()
    mac = hmac.new(SECRET, b"tenure handshake 1: dialer\0" + shared, hashlib.sha256).digest()
    assert unpack(two.receive(pack([mac])) or b"") == [0, 7, "10.0.0.9:1"]
    assert two.done


def test_client_may_use_same_id_as_node() -> None:
    shake(dialer(Hello("client", NODE.node_id, b"Z" * 16)), acceptor())


def test_protocol_version_is_checked_first() -> None:
    future = pack(["tenure", 99, {"whatever": "comes"}])
    with pytest.raises(Refused, match=r"version '99'.*upgrade the side with the lower version") as caught:
        acceptor().receive(future)
    assert caught.value.code == "version"
    assert isinstance(caught.value.error(), ProtocolError)


@pytest.mark.shows("J3")
def test_older_client_and_newer_node_are_accepted() -> None:
    shake(dialer(CLIENT), acceptor(RAISED))
    one, two = dialer(replace(RAISED, info={"group_level": 1})), acceptor()
    shake(one, two)
    assert one.other == NODE
    assert two.other is not None
    assert two.other.level == 9


def test_an_unknown_role_is_refused() -> None:
    hello = unpack(dialer().start())
    hello[2] = "root"
    with pytest.raises(Refused, match="role"):
        acceptor().receive(pack(hello))


# Replay, reflection and tampering.


def test_acceptor_rejects_replayed_handshake() -> None:
    recorded = shake(dialer(HIGHER_PEER), acceptor(number=2))
    victim = acceptor(number=3)
    victim.receive(recorded[0])
    with pytest.raises(Refused, match="different secrets"):
        victim.receive(recorded[2])
    assert not victim.done


def test_dialer_rejects_replayed_challenge() -> None:
    recorded = shake(dialer(number=1), acceptor())
    with pytest.raises(Refused, match="different secrets"):
        dialer(number=4).receive(recorded[1])


def test_dialer_rejects_reflected_proof() -> None:
    one = dialer(HIGHER_PEER)
    challenge = unpack(acceptor(secret=b"unknown to the attacker").receive(one.start()) or b"")
    # The attacker does not know the secret, so it connects to the victim and reflects the victim's own proof.
    victim = acceptor(HIGHER_PEER, number=5)
    theirs = unpack(
        victim.receive(pack(["tenure", PROTOCOL_VERSION, "client", b"", "x", b"X" * 16, nonce(1), {}, 1])) or b""
    )
    challenge[4] = theirs[4]
    with pytest.raises(Refused, match="different secrets"):
        one.receive(pack(challenge))


def test_acceptor_rejects_reflected_proof() -> None:
    two = acceptor()
    challenge = unpack(two.receive(dialer().start()) or b"")
    with pytest.raises(Refused, match="different secrets"):
        two.receive(pack([challenge[4]]))


@pytest.mark.parametrize("field", range(2, 9))
def test_tampered_hello_is_detected(field: int) -> None:
    one, two = dialer(Hello("client", "c", b"K" * 16, b"C" * 16, {"a": 1})), acceptor()
    hello = unpack(one.start())
    hello[field] = {2: "admin", 3: b"", 4: "d", 5: b"L" * 16, 6: nonce(9), 7: {"a": 2}, 8: 9}[field]
    challenge = two.receive(pack(hello))
    assert challenge is not None
    with pytest.raises(Refused, match="different secrets"):
        one.receive(challenge)


@pytest.mark.parametrize("field", [0, 1, 2, 3, 5, 6])
def test_tampered_challenge_is_detected(field: int) -> None:
    one, two = dialer(), acceptor()
    challenge = unpack(two.receive(one.start()) or b"")
    challenge[field] = {0: "n", 1: b"", 2: b"M" * 16, 3: nonce(9), 5: {}, 6: 9}[field]
    with pytest.raises(Refused, match="different secrets"):
        one.receive(pack(challenge))


def test_nothing_that_is_sent_contains_the_secret() -> None:
    assert not [payload for payload in shake(dialer(), acceptor()) if SECRET in payload]


def test_equal_handshakes_differ_by_their_nonces_alone() -> None:
    first = shake(dialer(number=1), acceptor(number=2))
    second = shake(dialer(number=1), acceptor(number=3))
    assert first[0] == second[0]
    assert first[1] != second[1]
    assert first[2] != second[2]


# Invalid data at each step of the handshake.


garbage = st.binary(max_size=300) | st.recursive(
    st.none() | st.booleans() | st.integers(-5, 2**64 - 1) | st.text(max_size=9) | st.binary(max_size=40),
    lambda inner: st.lists(inner, max_size=9) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=12,
).map(pack)


@quick
@given(garbage, st.integers(0, 2))
def test_acceptor_rejects_garbage(payload: bytes, step: int) -> None:
    one, two = dialer(PEER), acceptor()
    messages = [one.start()]
    if step >= 1:
        messages.append(one.receive(two.receive(messages[0]) or b"") or b"")
    if step >= 2:
        one.receive(two.receive(messages[1]) or b"")
        if payload == b"":
            return
    with pytest.raises(Refused):
        two.receive(payload)
    assert not two.done


@quick
@given(garbage, st.integers(0, 1))
def test_dialer_rejects_garbage(payload: bytes, step: int) -> None:
    one, two = dialer(), acceptor()
    if step == 1:
        one.receive(two.receive(one.start()) or b"")
        value = unpack(payload) if _readable(payload) else None
        if isinstance(value, list) and len(value) == 3 and value[0] == 0:
            return
    with pytest.raises(Refused):
        one.receive(payload)
    assert not one.done


def _readable(payload: bytes) -> bool:
    try:
        unpack(payload)
    except ValueError:
        return False
    return True


@quick
@given(st.integers(0, 3), st.integers(1, 200))
def test_a_truncated_message_is_refused(step: int, missing: int) -> None:
    whole = shake(dialer(HIGHER_PEER), acceptor())
    cut = whole[step][: max(0, len(whole[step]) - missing)]
    one, two = dialer(HIGHER_PEER), acceptor()
    for payload in whole[:step]:
        (two if whole.index(payload) % 2 == 0 else one).receive(payload)
    with pytest.raises(Refused):
        (two if step % 2 == 0 else one).receive(cut)


@quick
@given(st.integers(0, 8), garbage)
def test_hello_with_corrupt_field_fails_handshake(field: int, payload: bytes) -> None:
    one, two = dialer(), acceptor()
    hello = unpack(one.start())
    value = unpack(payload) if _readable(payload) else payload
    if hello[field] == value:
        return
    hello[field] = value
    try:
        challenge = two.receive(pack(hello))
    except Refused:
        return
    with pytest.raises(Refused):
        one.receive(challenge or b"")


def test_remote_error_text_is_sanitized() -> None:
    with pytest.raises(Refused) as caught:
        acceptor().receive(pack(["error", "secret", "a\nb\x1b[31m" + "x" * 5000]))
    assert caught.value.text.isprintable()
    assert len(caught.value.text) <= 300


def test_an_unknown_code_is_a_protocol_error() -> None:
    with pytest.raises(Refused) as caught:
        dialer().receive(pack(["error", "new-in-version-9", "no"]))
    assert isinstance(caught.value.error(), ProtocolError)


# Invalid local configuration.


@pytest.mark.parametrize(
    "hello",
    [
        Hello("root", "a", b"I" * 16),
        Hello("client", "a", b"short"),
        Hello("client", "a" * 256, b"I" * 16),
        Hello("client", "a\nb", b"I" * 16),
        Hello("peer", "", b"I" * 16),
        Hello("client", "a", b"I" * 16, b"short"),
        Hello("client", "a", b"I" * 16, info={"much": b"x" * HANDSHAKE_MAX_BYTES}),
    ],
)
def test_invalid_local_hello_raises_usage_error(hello: Hello) -> None:
    with pytest.raises(UsageError):
        dialer(hello)
    with pytest.raises(UsageError):
        acceptor(hello)


def test_an_empty_secret_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match="empty"):
        dialer(secret=b"")
    with pytest.raises(UsageError, match="empty"):
        acceptor(secret=b"")
