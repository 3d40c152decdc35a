"""Checks that each pair of peers ends up with one connection after simultaneous dials, partitions and crashes."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from tenure.cluster.net import NodeNetwork
from tenure.cluster.net import mesh as mesh_module
from tenure.cluster.net.mesh import PEER_TIMEOUT_S, PING, FrameSink, PeerStream, check_duplicate_connection
from tenure.cluster.net.secrets import Secrets
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Hello, Welcome
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.runtime.address import Address
from tests.cluster.net.support import Node, Raw, addresses, formed, run, until
from tests.simulation.virtual.world import SimWorld

SEEDS = range(8)
LONG_SEEDS = range(300)
NAMES = ("a:1", "b:1", "c:1")
STORM_S = 30.0
CALM_S = 12.0
STILL_S = 4.0


class Member:
    """One host's node across its restarts. It checks the connection invariants on every callback."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.host = world.host(name)
        self.life = 0
        self.sent = 0
        self.last: dict[str, tuple[int, int]] = {}
        self.up: set[str] = set()
        self.changes: list[tuple[float, str, str]] = []
        self.net: NodeNetwork

    def boot(self) -> None:
        """Start or restart the node. Frames contain the restart count and a sequence number, to check their order."""
        self.life += 1
        self.sent = 0
        self.last = {}
        self.up = set()
        env = self.host.env()
        hello = Hello("peer", self.name, self.name.encode().ljust(16))
        self.net = NodeNetwork(
            env,
            self.name,
            [Address.parse(self.name)],
            Secrets.of("s" * 16),
            lambda: hello,
            lambda other: Welcome(self.name, b"", 0, ""),
        )
        for peer in NAMES:
            self.net.add_peer(peer)
        self.net.on_connected = lambda peer, hello: self._changed("up", peer)
        self.net.on_disconnected = lambda peer: self._changed("down", peer)
        self.net.on_frame = self._frame
        env.spawn(self.net.start(), "start")
        env.call_later(0.02, self._talk, env)

    def _changed(self, what: str, peer: str) -> None:
        assert (peer in self.up) == (what == "down"), f"{self.name}: {what} {peer} out of turn"
        self.up ^= {peer}
        self.changes.append((self.world.loop.time(), what, peer))

    def _frame(self, peer: str, payload: bytes) -> None:
        assert peer in self.up, f"{self.name}: a frame of {peer}, which is not connected"
        life, number = unpack(payload)
        before = self.last.get(peer, (0, 0))
        assert (life, number) > before, f"{self.name}: frame {life, number} of {peer} after {before}"
        self.last[peer] = (life, number)

    def _talk(self, env: Any) -> None:
        for peer in self.net.connected():
            self.sent += 1
            self.net.send(peer, pack([self.life, self.sent]))
        env.call_later(0.02, self._talk, env)


class World(SimWorld):
    """A simulation of three members under random faults."""

    def __init__(self, seed: int) -> None:
        super().__init__(random.Random(seed))
        self.faults: list[dict[str, Any]] = []
        self.loop.set_exception_handler(lambda loop, context: self.faults.append(context))
        self.members = [Member(self, name) for name in NAMES]

    def inject_fault(self) -> None:
        """Inject one random fault."""
        one, other = self.rng.sample(self.members, 2)
        match self.rng.randrange(9):
            case 0 | 1:
                self.network.reset(one.name, other.name)
            case 2:
                self.network.cut(one.name, other.name)
            case 3:
                self.network.heal()
            case 4:
                self.network.slow(one.name, other.name, self.rng.choice((0.05, 0.3, 1.0)))
            case 5:
                one.host.pause()
                self.loop.call_later(self.rng.choice((0.1, 1.0, 5.0)), one.host.resume)
            case 6:
                one.host.crash()
                self.loop.call_later(self.rng.choice((0.01, 0.2, 2.0)), self._reboot, one, one.host.life)
            case 7 | 8:
                # Delay the data in flight, so that it may arrive after data from the next connection.
                self.network.slow(one.name, other.name, 1.0)
                self.network.lose(one.name, other.name)

    def _reboot(self, member: Member, life: int) -> None:
        if member.host.life == life:
            member.boot()

    async def pass_time(self, duration_s: float) -> None:
        done = self.loop.create_future()
        self.loop.call_later(duration_s, done.set_result, None)
        await done

    async def story(self) -> None:
        for member in self.members:
            member.boot()
        until_s = self.loop.time() + STORM_S
        while self.loop.time() < until_s:
            await self.pass_time(self.rng.expovariate(2.0))
            self.inject_fault()
        self.network.heal()
        await self.pass_time(CALM_S)
        for member in self.members:
            others = frozenset(NAMES) - {member.name}
            assert member.net.connected() == others == member.up, f"{member.name} has {sorted(member.up)}"
            assert len(member.net._open_sockets) == len(others), f"{member.name} has sockets beside the live ones"
            last = max(at for at, _, _ in member.changes)
            assert last < self.loop.time() - STILL_S, f"{member.name} still changes connections"
        assert not self.faults, self.faults

    def play(self) -> None:
        try:
            self.loop.run_until_complete(self.story())
        finally:
            for task in asyncio.all_tasks(self.loop):
                task.cancel()
            self.loop.run_until_complete(self.pass_time(0))
            self.loop.close()


@pytest.mark.parametrize("seed", SEEDS)
def test_one_connection_per_pair_after_random_faults_oneconn(seed: int) -> None:
    World(seed).play()


@pytest.mark.campaign
@pytest.mark.parametrize("seed", LONG_SEEDS)
def test_one_connection_per_pair_for_many_seeds_oneconn(seed: int) -> None:
    World(1_000 + seed).play()


def test_pings_keep_an_idle_mesh_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Member, "_talk", lambda self, env: None)
    monkeypatch.setattr(World, "inject_fault", lambda self: None)
    world = World(0)
    world.play()
    assert [[what for _, what, _ in member.changes] for member in world.members] == [["up", "up"]] * 3


@pytest.fixture
def no_dial_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mesh_module, "DIAL_DELAY_S", 0.0)
    monkeypatch.setattr(mesh_module, "SIMULTANEOUS_DIAL_S", 60.0)
    # Delay pings, so that the test cannot pass because of one.
    monkeypatch.setattr(mesh_module, "PING_INTERVAL_S", 60.0)


@pytest.mark.usefixtures("no_dial_delay")
@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
def test_simultaneous_dials_leave_one_connection_oneconn(plain: bool) -> None:
    async def work(env: RealEnv) -> None:
        for _ in range(8):
            names = addresses(3)
            nodes = [Node(env, name, names) for name in names]
            await asyncio.gather(*(node.net.start() for node in nodes))
            await formed(nodes)
            await until(lambda n=nodes: all(len(node.net._open_sockets) == 2 for node in n), "no socket is left over")  # type: ignore[misc]
            for one in nodes:
                for other in nodes:
                    assert one is other or one.net.send(other.address, b"x")
            await until(
                lambda n=nodes: all(len(one.frames(two.address)) == 1 for one in n for two in n if one is not two),  # type: ignore[misc]
                "the frames arrive on the surviving connection",
            )
            assert all(len([entry for entry in node.events if entry[0] == "down"]) <= 1 for node in nodes), "flapping"
            for node in nodes:
                await node.stop()

    run(work, plain=plain)


def test_connection_not_chosen_is_closed_oneconn() -> None:
    """The lower-id peer opens two connections and chooses the second, so the first must be closed unused."""

    async def work(env: RealEnv) -> None:
        low, high = addresses(2)
        node = Node(env, high, [low])
        await node.net.start()
        first, second = Raw(high), Raw(high)
        for raw in (first, second):
            await raw.shake(Hello("peer", low, b"L" * 16, info={"boot": b"one"}))
        assert not node.events, "no connection has been chosen yet"
        await second.send(PING + frame(b"second"))
        await until(lambda: node.frames(low) == [b"second"], "the chosen connection is used")
        # The dialer considers this handshake complete, so the node must close without sending an error message.
        assert await first.read() == b""
        await second.send(frame(b"more"))
        await until(lambda: node.frames(low) == [b"second", b"more"], "the chosen connection stays open")
        assert [entry[0] for entry in node.events] == ["up", "frame", "frame"]
        first.close()
        second.close()
        await node.stop()

    run(work)


def test_newer_connection_awaiting_confirmation_stays_open_oneconn() -> None:
    """The confirmation for an older connection arrives while a newer one is still waiting for its own."""

    async def work(env: RealEnv) -> None:
        low, high = addresses(2)
        node = Node(env, high, [low])
        await node.net.start()
        older, younger = Raw(high), Raw(high)
        for raw in (older, younger):
            await raw.shake(Hello("peer", low, b"L" * 16, info={"boot": b"one"}))
        await older.send(PING + frame(b"older"))
        await until(lambda: node.frames(low) == [b"older"], "the older connection is used at first")
        await younger.send(PING + frame(b"younger"))
        await until(lambda: node.frames(low) == [b"older", b"younger"], "the newer connection takes over")
        while await older.read():
            pass
        assert [entry[0] for entry in node.events] == ["up", "frame", "down", "up", "frame"]
        older.close()
        younger.close()
        await node.stop()

    run(work)


# Unit tests of the duplicate connection check.


def _live(env: RealEnv, boot: bytes) -> PeerStream:
    return PeerStream(
        env, Hello("peer", "b:1", b"B" * 16, info={"boot": boot}), FrameSink(), lambda stream, reason: None
    )


@pytest.mark.parametrize(
    ("own", "boot", "age_s", "code"),
    [
        ("a:1", b"same", 0.0, "redundant"),
        ("a:1", b"same", 2.0, None),
        ("c:1", b"same", 0.0, None),
        ("a:1", b"other", 0.0, "duplicate"),
        ("c:1", b"other", PEER_TIMEOUT_S - 0.1, "duplicate"),
        ("a:1", b"other", PEER_TIMEOUT_S + 0.1, None),
    ],
)
def test_duplicate_connection_check(own: str, boot: bytes, age_s: float, code: str | None) -> None:
    loop = asyncio.new_event_loop()
    env = RealEnv(loop)
    live = _live(env, b"same")
    refused = check_duplicate_connection(
        own, Hello("peer", "b:1", b"B" * 16, info={"boot": boot}), live, live.since + age_s
    )
    assert (refused.code if refused else None) == code
    assert check_duplicate_connection(own, live.hello, None, 0.0) is None
    loop.close()
