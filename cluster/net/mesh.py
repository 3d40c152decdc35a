"""The connections between the nodes of a raft group: exactly one per peer.

Both sides dial, so there may be several connections. The peer with the lower id decides: a connection counts when that peer has said so,
by its welcome as acceptor or by an empty frame as dialer. It decides for one connection at a time. The other side uses the last connection
that was decided for. Both sides close the connections that are older than the one in use.

So both end with the same connection, and no frame of an older connection arrives after a frame of a newer one. Younger connections stay
open, because their decision may be on its way.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from tenure.cluster._stream import LiveStreams, PeerTraffic
from tenure.cluster.net.dialer import RETRY_MIN_S, Dialer
from tenure.cluster.net.handshake import NONCE_BYTES, DialerHandshake, Refused
from tenure.cluster.net.handshake_stream import HandshakeStream, session_to
from tenure.cluster.net.secrets import Secrets
from tenure.cluster.net.stream import OpenSockets, Stream
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform.ports import Env, Hello, boot_of
from tenure.cluster.protocol.codec import frame
from tenure.cluster.protocol.limits import PEER_FRAME_MAX_BYTES, PEER_OUTPUT_BUFFER_MAX_BYTES
from tenure.cluster.protocol.operations import BOOT_KEY_PREFIX, ID_BYTES
from tenure.core.errors import CoordinationError
from tenure.core.runtime.address import Address
from tenure.core.runtime.env import Timer

PING_INTERVAL_S: Final = 1.0
PEER_UNHEARD_S: Final = 3.5
# A connection this young stays when the peer dials, too: both have dialed at the same time.
YOUNG_S: Final = 1.0
# The peer with the higher id waits this long, so that the other one dials first.
COURTESY_S: Final = 0.3

PING: Final = b"\0\0\0\0"

logger = logging.getLogger(__name__)


class FrameSink:
    """The receiver of frames. ``on_frame`` is read for each frame, because the owner may set it late."""

    on_frame: Callable[[str, bytes], None]


class PeerStream(PeerTraffic, Stream):
    """An authenticated connection of a peer.

    Attributes:
        peer: the peer's node id.
        hello: the peer's hello.
        since: ``env.clock()`` at the end of the handshake.
    """

    def __init__(self, env: Env, hello: Hello, sink: FrameSink, on_ended: Callable[[PeerStream, str], None]) -> None:
        Stream.__init__(self, env, PEER_OUTPUT_BUFFER_MAX_BYTES)
        PeerTraffic.__init__(self, env.clock, hello.node_id, sink, PEER_FRAME_MAX_BYTES)
        self.hello = hello
        self.since = env.clock()
        self._on_ended = on_ended

    def ended(self, reason: str) -> None:
        self._on_ended(self, reason)


def refuse_second(own_id: str, other: Hello, live: PeerStream | None, now: float) -> Refused | None:
    """Return whether to refuse another connection of a peer while ``live`` exists.

    Another process with the same id is refused while the first one is alive: otherwise the two would disconnect each other for ever. The
    same process has probably lost its connection, unless both sides have just dialed at the same time.
    """
    if live is None or live.reason is not None:
        return None
    if live.hello.boot != other.boot:
        if now - live.heard_at < PEER_UNHEARD_S:
            return Refused("duplicate", f"another process is connected to {own_id} as node {other.node_id}")
    elif own_id < other.node_id and now - live.since < YOUNG_S:
        return Refused("redundant", "both sides dialed at the same time; the other connection is used")
    return None


class _Link:
    """One peer: its connection, its dialer, and handshakes of callers that claim to be it."""

    def __init__(self, dialer: Dialer) -> None:
        self.dialer = dialer
        self.stream: PeerStream | None = None
        self.claims: dict[HandshakeStream, None] = {}


class Mesh(FrameSink):
    """The part of ``ports.PeerNetwork`` that does not listen."""

    on_connected: Callable[[str, Hello], None]
    on_disconnected: Callable[[str], None]
    on_removed: Callable[[str, str], None]

    def __init__(
        self,
        env: Env,
        node_id: str,
        secrets: Secrets,
        hello: Callable[[], Hello],
        tls: Credentials | None,
    ) -> None:
        self.on_frame = lambda peer, payload: None
        self.on_connected = lambda peer, hello: None
        self.on_disconnected = lambda peer: None
        self.on_removed = lambda peer, text: None
        self.node_id = node_id
        self._env = env
        self._secrets = secrets
        self._tls = tls
        self._hello = hello
        self.boot_key = BOOT_KEY_PREFIX + env.entropy(ID_BYTES - len(BOOT_KEY_PREFIX))
        self._links: dict[str, _Link] = {}
        self._live: LiveStreams[PeerStream] = LiveStreams()
        self.send_encoded = self._live.send_encoded
        self._open_sockets = OpenSockets()
        self._running = False
        self._pinger: Timer | None = None
        self._next_ping = 0.0

    # -- ports.PeerNet

    def send(self, peer: str, payload: bytes) -> bool:
        """See ``ports.PeerNetwork``. Raises ValueError for a payload that is empty or over ``PEER_FRAME_MAX_BYTES``."""
        if not 0 < len(payload) <= PEER_FRAME_MAX_BYTES:
            raise ValueError(f"a payload of {len(payload)} bytes; it must have 1 to {PEER_FRAME_MAX_BYTES}")
        return self.send_encoded(peer, frame(payload))

    def connected(self) -> frozenset[str]:
        return frozenset(peer for peer, stream in self._live.items() if stream.reason is None)

    def hellos(self) -> dict[str, Hello]:
        """Return the hello of each connected peer."""
        return {peer: stream.hello for peer, stream in self._live.items() if stream.reason is None}

    def refusals(self) -> dict[str, CoordinationError]:
        return {
            peer: refused.error() for peer, link in self._links.items() if (refused := link.dialer.refused) is not None
        }

    def add_peer(self, peer: str) -> None:
        """Dial a peer and accept its connections. A known peer and this node's own id change nothing. Raises UsageError."""
        peer = str(Address.parse(peer, what="peer"))
        if peer == self.node_id or peer in self._links:
            return
        self._links[peer] = _Link(Dialer(self._env, peer, self._new_handshake))
        if self._running:
            self._call_first(peer)

    def drop_peer(self, peer: str) -> None:
        """Disconnect a peer and accept no more connections from it."""
        link = self._links.pop(peer, None)
        if link is not None:
            link.dialer.rest(reached=False)
            for claim in list(link.claims):
                claim.refuse(Refused("member", f"node {peer} was removed from the peers of {self.node_id}"))
            if link.stream is not None:
                self._part(link, link.stream, "removed from the peers")

    def close(self) -> None:
        self._running = False
        if self._pinger is not None:
            self._pinger.cancel()
        for link in self._links.values():
            link.dialer.rest(reached=False)
            if link.stream is not None:
                link.stream.close("this node stops")

    # -- dialing

    def begin(self) -> None:
        """Dial the peers."""
        self._running = True
        self._next_ping = self._env.clock() + PING_INTERVAL_S
        self._pinger = self._env.call_later(PING_INTERVAL_S, self._ping)
        for peer in self._links:
            self._call_first(peer)

    def _call_first(self, peer: str) -> None:
        self._links[peer].dialer.arm(0.0 if self.node_id < peer else COURTESY_S)

    def own_hello(self) -> Hello:
        """Return this node's current hello, with a value that tells this process from an earlier one."""
        hello = self._hello()
        return replace(hello, info={**hello.info, "boot": boot_of(self.boot_key)})

    def _new_handshake(self, dialer: Dialer) -> HandshakeStream:
        secret, nonce = self._secrets.of_role("peer"), self._env.entropy(NONCE_BYTES)
        handshake = DialerHandshake(self.own_hello(), secret, nonce, expect=dialer.peer)
        session = session_to(dialer.address, self._tls)

        def failed(pending: HandshakeStream, refused: Refused | None) -> None:
            dialer.failed(pending, refused)
            # The node stops for good then. So only a peer that has proven itself may say this.
            if refused is not None and refused.code == "removed" and handshake.other is not None:
                self.on_removed(dialer.peer, refused.text)

        return HandshakeStream(self._env, handshake, self.adopt, failed, open_sockets=self._open_sockets, tls=session)

    # -- choosing the connection

    def claimed(self, pending: HandshakeStream) -> None:
        """A caller has named itself, without proof so far. Remember it if it claims to be a peer."""
        other = pending.other
        link = self._links.get(other.node_id) if other is not None and other.role == "peer" else None
        if link is not None:
            link.claims[pending] = None

    def unclaimed(self, pending: HandshakeStream) -> None:
        link = self._links.get(pending.other.node_id) if pending.other is not None else None
        if link is not None:
            link.claims.pop(pending, None)

    def judge(self, other: Hello) -> Refused | None:
        """Return why a peer that has proven itself is refused, or None."""
        link = self._links.get(other.node_id)
        if link is None:
            return Refused("member", f"node {other.node_id} is not among the peers of {self.node_id}")
        return refuse_second(self.node_id, other, link.stream, self._env.clock())

    def adopt(self, pending: HandshakeStream, rest: bytes) -> None:
        """Use this connection of a peer from now on. Its handshake is complete, and it was decided for."""
        other = pending.other
        assert other is not None
        peer = other.node_id
        link = self._links.get(peer)
        if link is None or not self._running:
            pending.close(f"{peer} is not a peer any more")
            return
        dialed = isinstance(pending.handshake, DialerHandshake)
        stream = PeerStream(self._env, other, self, self._ended)
        pending.hand_over(stream)
        link.dialer.rest(reached=True)
        link.claims.pop(pending, None)
        for claim in [claim for claim in link.claims if claim.number < pending.number]:
            claim.refuse(Refused("redundant", "another connection of this peer is used"))
        if link.stream is not None:
            self._part(link, link.stream, "replaced by a newer connection")
        link.stream = self._live[peer] = stream
        if dialed:
            # This tells a peer with a higher id the decision. For others it is a sign of life.
            stream.write(PING)
        logger.info(
            "peer.connected peer=%s by=%s incarnation=%s", peer, "us" if dialed else "them", other.incarnation.hex()
        )
        self.on_connected(peer, other)
        if rest:
            stream.data_received(rest)

    def _part(self, link: _Link, stream: PeerStream, reason: str) -> None:
        link.stream = None
        del self._live[stream.peer]
        stream.close(reason)
        logger.info("peer.disconnected peer=%s reason=%s", stream.peer, stream.reason)
        self.on_disconnected(stream.peer)

    def _ended(self, stream: PeerStream, reason: str) -> None:
        link = self._links.get(stream.peer)
        if link is not None and link.stream is stream:
            self._part(link, stream, reason)
            if self._running and link.stream is None:
                link.dialer.arm(RETRY_MIN_S if self.node_id < stream.peer else COURTESY_S)

    # -- signs of life

    def _ping(self) -> None:
        now = self._env.clock()
        # After a stop, this process has not read its sockets yet. The peers are not silent then.
        on_time = now - self._next_ping < PING_INTERVAL_S / 2
        self._next_ping = now + PING_INTERVAL_S
        self._pinger = self._env.call_later(PING_INTERVAL_S, self._ping)
        for stream in list(self._live.values()):
            if on_time and now - stream.heard_at > PEER_UNHEARD_S:
                stream.close(f"unheard for {PEER_UNHEARD_S:g} s", abort=True)
            else:
                stream.write(PING)
