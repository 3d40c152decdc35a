"""Finds the other replicas and asks them for their reports."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final

from tenure.cluster.client.link.connector import Connector
from tenure.cluster.client.link.direct import KeptLinks, NodeAnswers, ask_nodes
from tenure.cluster.config import ANY_HOSTS, NodeConfig
from tenure.cluster.group import forming, succession
from tenure.cluster.group.forming import PollResult
from tenure.cluster.net import own_name
from tenure.cluster.net.discovery import LOOKUP_TIMEOUT_S, Discovery
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform.ports import Env
from tenure.cluster.platform.resolver import is_numeric
from tenure.cluster.platform.wakeup import sleep
from tenure.cluster.protocol.status import NodeStatus, Report
from tenure.runtime import logs
from tenure.runtime.address import Address
from tenure.runtime.errors import CoordinationError, Unavailable

logger = logs.Logger(__name__)

RESPONSE_TIMEOUT_S: Final = 1.5
RESTART_S: Final = 0.2
SLOW_RETRIES: Final = 20
"""How often one search repeats its question to a listed replica that has responded before, and is now silent."""
SAMPLE: Final = 3
"""How many replicas one poll asks, so that its cost does not grow with the group."""
RESAMPLE_S: Final = 4.0
"""Among many replicas, the sample changes by one replica at most this often, because that needs a new connection."""
SEARCH_CONCURRENCY: Final = 3
"""How many replicas a search asks at a time. If all ask all at once, answers time out and forming starts over."""
BACK_OFF_FACTOR: Final = 8.0
"""One of many replicas pauses for up to this many times as long as its search took, to spare slow bootstrap nodes."""
BACK_OFF_MAX_S: Final = 10.0
"""The bootstrap nodes need every replica's agreement, so one long pause delays them all."""
REMEMBERED_MAX: Final = 1024
SECOND_GROUP_S: Final = 15.0
"""A second group is reported until it has not been seen for this long."""


def _never(status: NodeStatus) -> bool:
    return False


def _knows_leader(status: NodeStatus) -> bool:
    return status.has_quorum and bool(status.leader)


def _is_silent(address: str, poll: PollResult) -> bool:
    return isinstance(poll.errors.get(address), OSError) and not poll.is_vacant(address)


class ReplicaFinder:
    """Polls the other replicas. In each method, ``me`` is the replica that asks.

    Attributes:
        listed: the addresses from discovery, or the peers of a static group.
        back_off_s: how long to pause after the last search, unless it has found a group.
    """

    def __init__(self, env: Env, config: NodeConfig, connector: Connector, tls: Credentials | None) -> None:
        self._env = env
        self._ask_nodes = partial(ask_nodes, env, connector, "replica")
        self._links = KeptLinks()
        self._authenticates = bool(config.secrets) or tls is not None
        self._discovery = None if config.discover is None else Discovery(config.discover, tls, config.listen.host)
        self.listed = list(config.peers)
        self.back_off_s = 0.0
        self._found: list[str] = []
        self._listed_before: list[str] = []
        self._answered: list[str] = []
        self._sampled: list[str] = []
        self._resample_at = 0.0
        self._callers: set[str] = set()
        self._second_group = ""
        self._second_group_until = 0.0

    def close(self) -> None:
        self._links.close()

    async def discover(self) -> None:
        if self._discovery is not None:
            await self._discovery.refresh(self._env)
            self.listed = self._discovery.addresses

    @property
    def discovered(self) -> int | None:
        """How many addresses discovery lists, or None if there is no current answer."""
        return None if self._discovery is None or self._discovery.problem else len(self.listed)

    async def where_to_listen(self, listen: Address) -> Address:
        """Return ``listen``, or a wildcard if it is this machine's name and the others could not connect to that.

        Without a secret or certificates, it is always ``listen``.
        """
        if listen.is_loopback or listen.host in ANY_HOSTS or is_numeric(listen.host):
            return listen
        own = await own_name.look_up(self._env, [listen], LOOKUP_TIMEOUT_S)
        if not own_name.maps_to_loopback(listen, own):
            return listen
        await self.discover()
        others = await own_name.look_up(self._env, map(Address.parse, self.listed), LOOKUP_TIMEOUT_S)
        if self._authenticates and own_name.is_hidden(self._env, listen, {**others, **own}):
            logger.warning(
                "listener.all_interfaces address=%s is=%s no other machine could connect to that, so the node listens "
                "on all interfaces: to choose yourself, listen on an external address or on 0.0.0.0, and advertise %s",
                listen, ",".join(own[listen]), listen,
            )  # fmt: skip
            return Address("*", listen.port)
        logger.warning(
            "listener.loopback_only address=%s is=%s no other machine can connect: listen on an external address "
            "or on 0.0.0.0, and advertise %s",
            listen, ",".join(own[listen]), listen,
        )  # fmt: skip
        return listen

    def note_caller(self, address: str) -> None:
        """Remember a replica that has called this one.

        After a blue-green switch, discovery lists only the new replicas, so they must be found by the old ones.
        """
        if len(self._callers) < REMEMBERED_MAX:
            self._callers.add(address)

    def _take_callers(self, me: str) -> list[str]:
        callers = sorted(self._callers.difference(self.listed, [me]))
        self._callers.clear()
        return callers

    def _lookup_error(self) -> CoordinationError | None:
        if self._discovery is None or not self._discovery.problem:
            return None
        return Unavailable(self._discovery.problem, f"check that {self._discovery} gives the addresses of all replicas")

    async def ask(self, me: str, addresses: Iterable[str], enough: Callable[[NodeStatus], bool] = _never) -> PollResult:
        """Wait for all answers, or only until one is ``enough``."""
        return self._result_of(await self._ask_nodes(me, addresses, RESPONSE_TIMEOUT_S, enough, links=self._links))

    def _result_of(self, answers: NodeAnswers) -> PollResult:
        statuses = {address: answer for address, answer in answers.items() if isinstance(answer, NodeStatus)}
        by_term = sorted(statuses.values(), key=lambda status: status.term)
        return PollResult(
            self.listed,
            {address: status.report for address, status in statuses.items()},
            {address: answer for address, answer in answers.items() if isinstance(answer, Exception)},
            {status.report.cluster_id: status.leader for status in by_term if status.has_quorum and status.leader},
            self._lookup_error(),
            [status.second_group for status in by_term if status.second_group],
        )

    async def why_unreachable(self, me: str, address: str) -> str:
        """Call the replica that advertises ``address``, and return what went wrong, or an empty string."""
        # Only a new connection shows that the other nodes can open one.
        poll = self._result_of(await self._ask_nodes(me, [address], RESPONSE_TIMEOUT_S))
        if address in poll.errors:
            return str(poll.errors[address]) or "no response"
        found = poll.reports[address].address
        return "" if found == address else f"the replica {found} responds there"

    def _sample(self, addresses: list[str]) -> list[str]:
        if self._env.clock() >= self._resample_at:
            self._resample_at = self._env.clock() + RESAMPLE_S
            del self._sampled[:1]
        is_large = len(addresses) > forming.ASK_ALL_UP_TO
        again = [address for address in self._sampled if is_large and address in addresses]
        others = [address for address in addresses if address not in again]
        self._sampled = [*again, *self._env.random.sample(others, min(SAMPLE - len(again), len(others)))]
        return self._sampled

    async def search(self, own: Report) -> PollResult:
        """Poll for a replica without a group. It includes the replicas that discovery no longer lists."""
        me = own.address
        began = self._env.clock()
        known = dict.fromkeys([*self.listed, *self._listed_before, *self._found])
        answers: NodeAnswers = {}
        if len(self.listed) <= forming.ASK_ALL_UP_TO:
            await self._ask_more(me, [*known, *self._take_callers(me)], answers)
        else:
            await self._search_among_many(own, known, answers)
        await self._wait_for_slow(me, answers)
        if second_groups := self._result_of(answers).second_groups:
            await self._ask_more(me, [*known, *second_groups], answers)
        poll = self._without_strangers(answers, known)
        self.back_off_s = 0.0
        if not poll.is_complete:
            longest_s = min(BACK_OFF_FACTOR * (self._env.clock() - began), BACK_OFF_MAX_S)
            # If all paused equally long, their handshakes would reach the new leader at once, and depose it.
            self.back_off_s = self._env.random.uniform(longest_s / 4, longest_s)
        self._answered = list(poll.reports)
        self._found = list(dict.fromkeys([*poll.reports, *self._found]))[:REMEMBERED_MAX]
        # This replica may agree to addresses that it has not asked. It asks each when discovery stops listing it.
        self._listed_before = [*self.listed, *(address for address in known if address not in answers)]
        return poll

    async def _search_among_many(self, own: Report, known: Collection[str], answers: NodeAnswers) -> None:
        """Ask a sample and those first in line, until one knows a leader. Only those first in line ask everybody."""
        me = own.address
        await self._ask_more(me, self._sample(self.listed), answers)
        if self._result_of(answers).led:
            return
        unlisted = sorted(set(known).difference(self.listed))
        await self._ask_more(me, [*unlisted, *self._take_callers(me)], answers, _knows_leader)
        while not (poll := self._without_strangers(answers, known)).led:
            first = forming.first_in_line(poll, own.wanted_voters)
            if any(address not in answers for address in first):
                await self._ask_more(me, first, answers)
                continue
            if own.incarnation in (poll.reports[each].incarnation for each in first if each in poll.reports):
                await self._ask_more(me, self.listed, answers, _knows_leader)
            return

    async def _ask_more(
        self, me: str, addresses: Iterable[str], answers: NodeAnswers, enough: Callable[[NodeStatus], bool] = _never
    ) -> None:
        """Add the answers of those addresses that have not been asked yet."""
        new = await self._ask_a_few_at_a_time(me, [address for address in addresses if address not in answers], enough)
        answers.update(new)
        # A bootstrap node restarts when it commits to an attempt, which must not make the others start over.
        failed = [address for address in self._answered if isinstance(new.get(address), OSError)]
        if failed and not self._result_of(answers).led:
            await sleep(self._env, RESTART_S)
            answers.update(await self._ask_a_few_at_a_time(me, failed, enough))

    async def _wait_for_slow(self, me: str, answers: NodeAnswers) -> None:
        """Ask slow replicas again, because forming needs all answers in one search, and would otherwise start over.

        An answer from an earlier search will not do, because that replica may have changed sides since.
        """
        for _ in range(SLOW_RETRIES):
            poll = self._result_of(answers)
            slow = [address for address in self.listed if _is_silent(address, poll)]
            if set(slow).isdisjoint(self._found):
                # An address that has never responded may have no replica at all.
                return
            has_found_group = any(report.cluster_id or report.has_data for report in poll.reports.values())
            if has_found_group or not poll.is_complete or await self._has_list_changed():
                return
            await sleep(self._env, RESTART_S)
            # The sample shows whether the others have formed the group in the meantime.
            new = await self._ask_a_few_at_a_time(me, [*slow, *self._sample(list(poll.reports))], _knows_leader)
            for address, answer in new.items():
                if address in slow or isinstance(answer, NodeStatus):
                    answers[address] = answer

    async def _has_list_changed(self) -> bool:
        """Ask discovery, but keep ``listed``, which must stay the same during a search."""
        if self._discovery is None:
            return False
        await self._discovery.refresh(self._env)
        return set(self._discovery.addresses) != set(self.listed)

    async def _ask_a_few_at_a_time(
        self, me: str, addresses: list[str], enough: Callable[[NodeStatus], bool]
    ) -> NodeAnswers:
        return await self._ask_nodes(me, addresses, RESPONSE_TIMEOUT_S, enough, SEARCH_CONCURRENCY, self._links)

    def _without_strangers(self, answers: NodeAnswers, known: Collection[str]) -> PollResult:
        """Return the result without replicas that have no group and that discovery has never listed."""
        poll = self._result_of(answers)
        reports = {address: each for address, each in poll.reports.items() if address in known or each.cluster_id}
        return poll._replace(reports=reports)

    async def poll(self, own: Report, more: Collection[str], *, has_leader: bool) -> PollResult:
        """Poll for a replica that has a group: a sample, and the addresses in ``more``.

        It ends as soon as it finds a group that has replaced its own, before the old voters can elect a leader.
        """
        me = own.address
        callers = self._take_callers(me)
        addresses = [*self._sample([each for each in self.listed if each != me]), *more, self.second_group]
        if not has_leader:
            addresses += callers
        others = [address for address in addresses if address not in ("", me)]
        return await self.ask(me, others, lambda status: succession.yields(own, status.report, True))

    @property
    def second_group(self) -> str:
        """An address at which another group was recently seen, or an empty string."""
        return self._second_group if self._env.clock() < self._second_group_until else ""

    def note_second_group(self, me: Report, other: Report) -> None:
        if not self.second_group:
            logger.critical(
                "group.second_group node=%s cluster_id=%s other=%s at=%s hint=both groups may grant the same "
                "leases; stop the replicas of one, delete their data, and set cluster_id",
                me.address, me.cluster_id.hex(), other.cluster_id.hex(), other.address,
            )  # fmt: skip
        self._second_group = other.address
        self._second_group_until = self._env.clock() + SECOND_GROUP_S

    def forget_second_group(self) -> None:
        self._second_group_until = 0.0
