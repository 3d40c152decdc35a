"""The handshake, without I/O: payloads in, payloads out.

    dialer                                                                             acceptor
    ["tenure", version, role, cluster_id, node_id, incarnation, nonce, info, level]  ->
                                   <-  [node_id, cluster_id, incarnation, nonce, proof, info, level]
    [mac]                                                               ->
                                     <-  [0, epoch, leader]
    (empty frame, from a peer whose id is the lower one)                ->

Either side can send ["error", code, text] instead of its next message, and closes then. After its last message it only closes.

``proof`` and ``mac`` are HMAC-SHA-256 of the same transcript, with different labels. The transcript contains all other fields of the first
two messages.

- Both nonces are in the transcript, so that no message can be replayed.
- The labels differ, so that no message can be reflected.
- The acceptor proves itself first, so that a dialer never answers a side that does not know the secret.
- With TLS, the transcript also contains a value that only the two ends of the TLS connection know. An attacker in between has two TLS
  connections and cannot use the proofs.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from tenure.cluster.net.secrets import ROLES, Secrets
from tenure.cluster.net.tls import TlsSession
from tenure.cluster.platform.ports import Hello, Welcome
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.limits import FIRST_FORMAT_LEVEL, FORMAT_LEVEL_MAX, HANDSHAKE_MAX_BYTES, PROTOCOL_VERSION
from tenure.core.errors import AuthenticationError, CoordinationError, ProtocolError, UsageError
from tenure.core.limits import NODE_ID_MAX_BYTES
from tenure.core.runtime.address import Address

MAGIC: Final = "tenure"
NONCE_BYTES: Final = 32
ID_BYTES: Final = 16
ERROR_TEXT_MAX: Final = 300
# The messages after a hello or a challenge must fit into the limit, too.
_HELLO_MAX_BYTES: Final = HANDSHAKE_MAX_BYTES - 640

_ACCEPTOR_LABEL: Final = b"tenure handshake 1: acceptor\0"
_DIALER_LABEL: Final = b"tenure handshake 1: dialer\0"

# The error that each code becomes for the side that reads it, and the hint.
_CODES: Final[Mapping[str, tuple[type[CoordinationError], str]]] = {
    "protocol": (ProtocolError, "check that both sides are tenure nodes or clients of compatible versions"),
    "version": (ProtocolError, "install the same release of tenure on both sides; nodes must all stop for this update"),
    "level": (ProtocolError, "install the release of the other members on that node"),
    "role": (ProtocolError, "check that the address is the one meant for this use"),
    "role-closed": (AuthenticationError, "give the node a secret for this role, or use another role"),
    "dialer-lacks-secret": (AuthenticationError, "give the same secret to both sides"),
    "acceptor-lacks-secret": (AuthenticationError, "give the same secret to both sides"),
    "secret": (AuthenticationError, "give the same secret to both sides; a secret for one role does not serve another"),
    "tls": (
        AuthenticationError,
        "give both sides TLS, with certificates of the same authority (--tls-cert, --tls-key, --tls-ca)",
    ),
    "certificate": (AuthenticationError, "issue each node a certificate that names the host of its address"),
    "cluster": (AuthenticationError, "check the addresses: the two belong to different clusters"),
    "duplicate": (AuthenticationError, "give each node its own address, and list each address once"),
    "identity": (AuthenticationError, "list each node under the address that it advertises"),
    "member": (AuthenticationError, "give all nodes the same peers, each under the address that it advertises"),
    "removed": (
        AuthenticationError,
        "this node was removed from its raft group: to add it again, give it an empty data directory",
    ),
    "redundant": (ProtocolError, "nothing to do: the other connection of the two nodes is used"),
    "busy": (ProtocolError, "try again later, or raise the limit"),
}


class Refused(Exception):
    """The reason to end a handshake. This module raises it, and an ``accept`` callback returns it.

    ``farewell`` is the error message for the other side, or None if the other side refused first.
    """

    def __init__(self, code: str, text: str, *, tell: bool = True) -> None:
        super().__init__(text)
        self.code = code
        self.text = text
        self.farewell = pack(["error", code, text[:ERROR_TEXT_MAX]]) if tell else None
        self._kind, self.hint = _CODES.get(code, _CODES["protocol"])

    def error(self) -> CoordinationError:
        """Return it as an error for callers."""
        return self._kind(self.text, self.hint)


def prove(secret: bytes | None, label: bytes, shared: bytes) -> bytes:
    """Return the proof that this side knows the secret, or nothing if there is none."""
    return b"" if secret is None else hmac.digest(secret, label + shared, "sha256")


def transcript(hello: list[Any], challenge: list[Any], channel: TlsSession | None = None) -> bytes:
    """Encode every field of the first two messages except the proof, and the TLS connection below."""
    fields = [hello, challenge[:4] + challenge[5:]]
    return pack(fields if channel is None else [*fields, channel.binding()])


def _read(payload: bytes, what: str) -> list[Any]:
    """Decode a message. Raises Refused, also if it is an error message of the other side."""
    try:
        message = unpack(payload)
    except ValueError as error:
        raise Refused("protocol", f"the {what} cannot be read: {error}") from None
    if type(message) is not list or not message:
        raise Refused("protocol", f"the {what} is not a message of this protocol")
    if message[0] == "error" and len(message) == 3 and type(message[1]) is str and type(message[2]) is str:
        raise Refused(message[1] if message[1] in _CODES else "protocol", _printable(message[2]), tell=False)
    return message


def _printable(text: str) -> str:
    """Make a stranger's text safe for log lines."""
    return "".join(char if char.isprintable() else "?" for char in text[:ERROR_TEXT_MAX])


def _is_node_id(value: object, *, least: int) -> bool:
    return isinstance(value, str) and value.isprintable() and least <= len(value.encode()) <= NODE_ID_MAX_BYTES


def _is_id(value: object) -> bool:
    return type(value) is bytes and len(value) == ID_BYTES


def _is_level(value: object) -> bool:
    return type(value) is int and FIRST_FORMAT_LEVEL <= value <= FORMAT_LEVEL_MAX


def _fault(
    node_id: object, cluster_id: object, incarnation: object, nonce: object, info: object, level: object, role: str
) -> str | None:
    """Return the first invalid field, or None."""
    if not _is_node_id(node_id, least=1 if role == "peer" else 0):
        return f"node id (printable text of at most {NODE_ID_MAX_BYTES} bytes)"
    if cluster_id != b"" and not _is_id(cluster_id):
        return f"cluster id ({ID_BYTES} bytes, or none)"
    if not _is_id(incarnation):
        return f"incarnation ({ID_BYTES} bytes)"
    if type(nonce) is not bytes or len(nonce) != NONCE_BYTES:
        return f"nonce ({NONCE_BYTES} bytes)"
    if type(info) is not dict or not all(type(key) is str for key in info):
        return "info (a map with text keys)"
    return None if _is_level(level) else f"format level ({FIRST_FORMAT_LEVEL} to {FORMAT_LEVEL_MAX})"


def hello_fields(hello: Hello, nonce: bytes) -> list[Any]:
    """Return the first message. Raises UsageError if this side's own hello is invalid or too long."""
    fields = [
        MAGIC, PROTOCOL_VERSION, hello.role, hello.cluster_id, hello.node_id, hello.incarnation, nonce, dict(hello.info), hello.level,
    ]  # fmt: skip
    _check_own(hello, fields, nonce)
    return fields


def challenge_fields(own: Hello, nonce: bytes) -> list[Any]:
    """Return the second message with an empty proof. Raises UsageError like ``hello_fields``."""
    fields = [own.node_id, own.cluster_id, own.incarnation, nonce, b"", dict(own.info), own.level]
    _check_own(own, fields, nonce)
    return fields


def _check_own(own: Hello, fields: list[Any], nonce: bytes) -> None:
    fault = _fault(own.node_id, own.cluster_id, own.incarnation, nonce, dict(own.info), own.level, own.role)
    if own.role not in ROLES:
        fault = f"role (one of {', '.join(ROLES)})"
    if fault is not None:
        raise UsageError(f"this side's own hello has no valid {fault}", "correct it before connecting")
    if len(pack(fields)) > _HELLO_MAX_BYTES:
        raise UsageError(
            f"this node's hello has more than {_HELLO_MAX_BYTES} bytes", "use shorter addresses or fewer peers"
        )


def _differ(dialer: Hello, acceptor_id: str) -> str:
    return f"{dialer.node_id} and node {acceptor_id} have different secrets for the role {dialer.role}"


def _check_cluster(own: bytes, other: bytes) -> None:
    if own and other and own != other:
        raise Refused("cluster", "the two sides belong to different clusters")


def _check_levels(one: Hello, other: Hello) -> None:
    """Refuse a node that cannot read the log of the other one. Clients of every level are served."""
    for reader, member in ((one, other), (other, one)):
        used = member.info.get("group_level", FIRST_FORMAT_LEVEL)
        if reader.role == "peer" and _is_level(used) and used > reader.level:
            text = f"node {reader.node_id} reads format level {reader.level}, and the raft group of {member.node_id} writes {used}"
            raise Refused("level", f"{text}: update {reader.node_id}")


class DialerHandshake:
    """The side that opened the connection.

    Attributes:
        done: the handshake is complete, and this side may send.
        spoke_last: this side has sent its last message. The other side no longer reads handshake messages.
        other: the acceptor's hello. If there is a secret, the acceptor has proven it.
        welcome: set when ``done``.
        channel: the TLS connection below, if any. Set it before the first ``receive``.
    """

    channel: TlsSession | None = None

    def __init__(self, hello: Hello, secret: bytes | None, nonce: bytes, *, expect: str | None = None) -> None:
        """``expect``: the node id that the acceptor must have; None for any."""
        if secret == b"":
            raise UsageError("the secret is empty", "give a long random one, or none")
        self._hello = hello
        self._fields = hello_fields(hello, nonce)
        self._secret = secret
        self._expect = expect
        self.other: Hello | None = None
        self.welcome: Welcome | None = None

    @property
    def own_id(self) -> str:
        return self._hello.node_id

    @property
    def done(self) -> bool:
        return self.welcome is not None

    @property
    def spoke_last(self) -> bool:
        return self.other is not None

    def start(self) -> bytes:
        """Return the first payload to send."""
        return pack(self._fields)

    def receive(self, payload: bytes) -> bytes | None:
        """Take a payload from the acceptor, and return the payload to send, if any. Raises Refused."""
        if self.other is None:
            return self._challenge_received(_read(payload, "challenge"))
        if self.welcome is None:
            self._welcome_received(self.other, _read(payload, "welcome"))
            return None
        raise Refused("protocol", "the handshake is over")

    def _challenge_received(self, message: list[Any]) -> bytes:
        if len(message) != 7:
            raise Refused("protocol", "the challenge is not a message of this protocol")
        node_id, cluster_id, incarnation, nonce, proof, info, level = message
        fault = _fault(node_id, cluster_id, incarnation, nonce, info, level, "peer")
        if fault is None and type(proof) is not bytes:
            fault = "proof"
        if fault is not None:
            raise Refused("protocol", f"the challenge has no valid {fault}")
        self._check_proof(node_id, proof, shared := transcript(self._fields, message, self.channel))
        if self._hello.role != "peer":
            # A peer goes on and proves itself first: the other node may have to learn that it has formed another group.
            _check_cluster(self._hello.cluster_id, cluster_id)
        if self._expect is not None and node_id != self._expect:
            raise Refused("identity", f"the node at {self._expect} says that it is {node_id}")
        self.other = Hello("peer", node_id, incarnation, cluster_id, info, level)
        return pack([prove(self._secret, _DIALER_LABEL, shared)])

    def _check_proof(self, node_id: str, proof: bytes, shared: bytes) -> None:
        if self._secret is None and proof:
            raise Refused(
                "dialer-lacks-secret", f"node {node_id} requires a secret, and {self._hello.node_id} has none"
            )
        if self._secret is not None and not proof:
            raise Refused(
                "acceptor-lacks-secret", f"{self._hello.node_id} requires a secret, and node {node_id} has none"
            )
        if not hmac.compare_digest(proof, prove(self._secret, _ACCEPTOR_LABEL, shared)):
            raise Refused("secret", _differ(self._hello, node_id))

    def _welcome_received(self, other: Hello, message: list[Any]) -> None:
        if (
            len(message) != 3
            or message[0] != 0
            or type(message[0]) is not int
            or type(message[1]) is not int
            or message[1] < 0
            or not _is_node_id(message[2], least=0)
        ):
            raise Refused("protocol", "the welcome is not a message of this protocol")
        _check_cluster(self._hello.cluster_id, other.cluster_id)
        self.welcome = Welcome(other.node_id, other.cluster_id, message[1], message[2])


class AcceptorHandshake:
    """The side that accepted the connection.

    Attributes:
        done, spoke_last, channel: see ``DialerHandshake``.
        other: the dialer's hello. Until ``done`` it is not proven, and has no ``info``.
    """

    channel: TlsSession | None = None

    def __init__(
        self,
        own: Hello,
        secrets: Secrets,
        nonce: bytes,
        accept: Callable[[Hello], Refused | None],
        welcome: Callable[[Hello], Welcome],
    ) -> None:
        """``accept`` and then ``welcome`` are called when the dialer has proven itself."""
        self._own = own
        self._fields = challenge_fields(own, nonce)
        self._secrets = secrets
        self._secret: bytes | None = None
        self._accept = accept
        self._welcome = welcome
        self._shared = b""
        self._info = b""
        self._awaits_commit = False
        self.other: Hello | None = None
        self.spoke_last = False
        self.done = False

    @property
    def own_id(self) -> str:
        return self._own.node_id

    def receive(self, payload: bytes) -> bytes | None:
        """Take a payload from the dialer, and return the payload to send, if any. Raises Refused."""
        if self._awaits_commit:
            self._commit_received(payload)
            return None
        if self.other is None:
            return self._hello_received(_read(payload, "hello"))
        return self._proof_received(self.other, _read(payload, "proof"))

    def _hello_received(self, message: list[Any]) -> bytes:
        if message[0] != MAGIC or len(message) < 2:
            raise Refused("protocol", "the caller does not use the protocol of tenure")
        if message[1] != PROTOCOL_VERSION:
            # The other release logs only this text, so it says what to do.
            versions = f"protocol version {str(message[1])[:20]!r} was offered, node {self._own.node_id} speaks {PROTOCOL_VERSION}"
            raise Refused("version", f"{versions}: update the side with the lower version")
        if len(message) != 9:
            raise Refused("protocol", "the hello is not a message of this protocol")
        _, _, role, cluster_id, node_id, incarnation, nonce, info, level = message
        if role not in ROLES:
            raise Refused("role", f"the role {str(role)[:20]!r} is not one of {', '.join(ROLES)}")
        fault = _fault(node_id, cluster_id, incarnation, nonce, info, level, role)
        if fault is not None:
            raise Refused("protocol", f"the hello has no valid {fault}")
        if role == "peer" and node_id == self._own.node_id:
            raise Refused("duplicate", f"node id {node_id} is this node's own")
        if not self._secrets.named(role):
            raise Refused(
                "role-closed", f"node {self._own.node_id} has no secret for the role {role}, and accepts nobody in it"
            )
        self._secret = self._secrets.of_role(role)
        self.other = Hello(role, node_id, incarnation, cluster_id, level=level)
        # Keep a stranger's info encoded: as objects it takes sixty times the memory. A client's is not needed.
        self._info = pack(info if role == "peer" else {})
        self._shared = transcript(message, self._fields, self.channel)
        self._fields[4] = prove(self._secret, _ACCEPTOR_LABEL, self._shared)
        return pack(self._fields)

    def _proof_received(self, other: Hello, message: list[Any]) -> bytes:
        if len(message) != 1 or type(message[0]) is not bytes:
            raise Refused("protocol", "the proof is not a message of this protocol")
        mac = message[0]
        if self._secret is None and mac:
            raise Refused(
                "acceptor-lacks-secret", f"{other.node_id} has a secret, and node {self._own.node_id} has none"
            )
        if self._secret is not None and not mac:
            raise Refused("dialer-lacks-secret", f"node {self._own.node_id} has a secret, and {other.node_id} has none")
        if not hmac.compare_digest(mac, prove(self._secret, _DIALER_LABEL, self._shared)):
            raise Refused("secret", _differ(other, self._own.node_id))
        self.other = other = replace(other, info=unpack(self._info))
        self._check_certificate(other)
        _check_levels(self._own, other)
        refused = self._accept(other)
        if refused is not None:
            raise refused
        _check_cluster(self._own.cluster_id, other.cluster_id)
        welcome = self._welcome(other)
        self._awaits_commit = other.role == "peer" and other.node_id < self._own.node_id
        self.spoke_last = True
        self.done = not self._awaits_commit
        return pack([0, welcome.epoch, welcome.leader])

    def _check_certificate(self, other: Hello) -> None:
        """Clients have certificates, too. So a peer's certificate must name the host of its node id."""
        if other.role != "peer" or self.channel is None:
            return
        try:
            host = Address.parse(other.node_id).host
        except UsageError as error:
            raise Refused("identity", f"the node id is not an address: {error.detail}") from None
        if not self.channel.names(host):
            raise Refused("certificate", f"the certificate of {other.node_id} does not name the host {host!r}")

    def _commit_received(self, payload: bytes) -> None:
        # The peer with the lower id decides which of two connections is used. This message tells the decision.
        if payload:
            _read(payload, "commit")
            raise Refused("protocol", "a commit was expected")
        self.done = True
