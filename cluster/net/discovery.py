"""Turns the ``discover`` setting into the current addresses of a group's replicas."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Iterable
from typing import Final

from tenure.cluster.net.own_name import as_others_see_it
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform.ports import Env
from tenure.cluster.platform.resolver import is_numeric
from tenure.runtime import logs
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError
from tenure.runtime.masking import describe

logger = logs.Logger(__name__)

LOOKUP_TIMEOUT_S: Final = 2.0
CALL_TIMEOUT_S: Final = 10.0
CALLS_MAX: Final = 4
"""The function is not called again while this many calls are hanging, because each has its own thread."""

Discover = str | Iterable[str] | Callable[[], Iterable[str]] | None
"""The type of the ``discover`` argument: ``"name:port"``, several of those, or a function that returns them."""
DiscoverySource = tuple[Address, ...] | Callable[[], object]

_HINT: Final = 'pass a DNS name and a port, such as "shop:7101", a list of those, or a function that returns a list'


def parse_discover(discover: object) -> DiscoverySource:
    """Validate the ``discover`` argument, without calling it. Raises UsageError."""
    if callable(discover):
        if inspect.iscoroutinefunction(discover):
            raise UsageError("discover must not be an async function", "it runs in a thread, so it may block")
        return discover
    names = parse_names(discover)
    if not names:
        raise UsageError("discover is empty", _HINT)
    return names


def parse_names(given: object) -> tuple[Address, ...]:
    if isinstance(given, bytes) or not isinstance(given, Iterable):
        raise UsageError(f"discover must give a string or a list, got {type(given).__name__}", _HINT)
    texts = [text for text in given.split(",") if text.strip()] if isinstance(given, str) else given
    names = tuple(dict.fromkeys(Address.parse(text, what="discover") for text in texts))
    for name in names:
        if not name.port:
            raise UsageError(f"discover needs a TCP port, got {name}", _HINT)
    return names


async def _call_safely(env: Env, function: Callable[[], object]) -> tuple[Address, ...] | str:
    """Return the function's addresses, or why there are none."""
    try:
        return await env.call_blocking(lambda: parse_names(function())) or "the discover function returned no address"
    except Exception as error:
        return f"the discover function failed: {describe(error)}"


class Discovery:
    """Looks up the replicas. When a lookup fails, its last answer stays in use.

    Args:
        tls: is told to accept certificates for the discovered names, because the replicas are dialed by address.
        listen_host: the host on which the replicas listen. If it is an IP address, the other IP version is ignored.

    Attributes:
        addresses: the latest answer.
        problem: why the latest lookup failed, or an empty string.
    """

    def __init__(self, source: DiscoverySource, tls: Credentials | None, listen_host: str = "") -> None:
        self._source = source
        self._tls = tls
        self._ipv6 = (":" in listen_host) if is_numeric(listen_host) else None
        self._answers: dict[Address, list[str]] = {}
        self._calls: list[asyncio.Task[tuple[Address, ...] | str]] = []
        self.addresses: list[str] = []
        self.problem = ""
        self._use(() if callable(source) else source)

    def __str__(self) -> str:
        return "the discover function" if callable(self._source) else ",".join(map(str, self._source))

    def _use(self, names: tuple[Address, ...]) -> None:
        self._answers = {name: self._answers.get(name, []) for name in names}
        if self._tls is not None:
            self._tls.shared_names = frozenset(name.host for name in names if not is_numeric(name.host))

    async def refresh(self, env: Env) -> None:
        """Update ``addresses`` and ``problem``."""
        problems = [await self._call(env, self._source)] if callable(self._source) else []
        problems += await asyncio.gather(*(self._resolve(env, name) for name in self._answers))
        addresses: list[str] = []
        for name in self._answers:
            addresses += sorted(str(Address(ip, name.port)) for ip in as_others_see_it(env, name, self._answers))
        self.addresses = list(dict.fromkeys(addresses))
        problem = next(filter(None, problems), "")
        if problem and not self.problem:
            # A name may not exist until its first replica has started. Whoever waits for it reports the problem.
            level = logging.WARNING if self.addresses else logging.INFO
            logger.log(level, "discovery.failed reason=%s known=%d", problem, len(self.addresses))
        self.problem = problem

    async def _call(self, env: Env, function: Callable[[], object]) -> str:
        hanging = f"the discover function has not returned within {CALL_TIMEOUT_S:g} s"
        self._calls = [call for call in self._calls if not call.done()]
        if len(self._calls) >= CALLS_MAX:
            return hanging
        call = env.spawn(_call_safely(env, function), "tenure-discover")
        self._calls.append(call)
        await asyncio.wait({call}, timeout=CALL_TIMEOUT_S)
        found = call.result() if call.done() else hanging
        if isinstance(found, str):
            return found
        self._use(found)
        return ""

    async def _resolve(self, env: Env, name: Address) -> str:
        try:
            hosts = await env.resolve(name.host, LOOKUP_TIMEOUT_S)
        except OSError as error:
            return str(error)
        usable = [host for host in hosts if self._ipv6 in (None, ":" in host)]
        self._answers[name] = usable
        if usable or is_numeric(name.host):
            return ""
        return f"{name.host} has no IPv{6 if self._ipv6 else 4} address, which listen= requires"
