"""The guide's three plain machines, and what an operator types and checks on them."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, cycle

from bench.report import print_line
from tests.docs.markdown import typed
from tests.support.project_files import read
from tests.system.platforms.images import PLAIN_MACHINE
from tests.system.platforms.orders import KEY_TTL_S, Orders
from tests.system.platforms.shell import wait
from tests.system.platforms.systemd import Machines
from tests.system.year.datacenter import Halted

VARIABLES = typed("docs/raft-group.md", "set -a; . /etc/shop/shop.env").splitlines()[0]
RELEASE = typed("docs/raft-group.md", "/opt/shop systemctl restart shop")
RESTART = RELEASE.partition("\n")[2]
# How long an incident is watched for a check that passes too early.
WATCH_S = 15
# Several procedures in a row kill the leaders, and health then reports them as flapping for up to seven minutes.
HEALTHY_WITHIN_S = 900


def mentioned(page: str, command: str) -> str:
    """Return a command that a page prints inside a sentence. Raises Halted if the page no longer does."""
    if f"`{command}`" not in read(page):
        raise Halted(f"{page} does not mention `{command}`")
    return command


class Site:
    """Machines named ``web-N``, whose addresses stand for the guide's ``10.0.0.N``.

    Attributes:
        leaked: a secret that must stop working.
        owed: the orders from before the last failure, which the operator looks up in the shop's own records.
    """

    def __init__(self, machines: Machines, subnet: str) -> None:
        self.machines = machines
        self.shell = machines.shell
        self.orders = Orders(self.shell.directory / "shared")
        self.leaked = ""
        self.owed: list[int] = []
        self._prefix = f"{subnet}.1."
        self._numbers = count(1)
        self.shell.run(typed("docs/raft-group.md", "cp -r"))
        self.shell.run(
            f"sed -i 's/10[.]0[.]0[.]/{self._prefix}/g' my-shop/shop.env\n"
            f"sed -i 's/key_ttl=3600/key_ttl={KEY_TTL_S}/' my-shop/app.py\n"
            "cat image/provider.py >> my-shop/shop.py"
        )

    @property
    def hosts(self) -> list[str]:
        return list(self.machines.containers)

    def address(self, host: str) -> str:
        return self._prefix + host.removeprefix("web-")

    def add(self, host: str = "") -> str:
        """Boot a machine with an empty disk and a copy of ``my-shop``, at a new address unless it is named."""
        host = host or f"web-{next(self._numbers)}"
        self.machines.add(host, PLAIN_MACHINE, f"--ip {self.address(host)}")
        self.machines.await_boot()
        self.machines.run(host, "cp -a my-shop /root")
        self.orders.addresses[host] = self.address(host)
        return host

    def destroy(self, *hosts: str) -> None:
        for host in hosts:
            self.machines.keep_journal(host)
        self.machines.remove(*hosts)
        for host in hosts:
            del self.orders.addresses[host]

    def containers(self, hosts: Iterable[str]) -> str:
        return " ".join(self.machines.containers[host] for host in hosts)

    def run(self, host: str, commands: str) -> str:
        """Run commands as root in ``my-shop``, with the service's variables once it has any."""
        return self.machines.run(host, self._in_my_shop(commands))

    def succeeds(self, host: str, commands: str) -> bool:
        return self.machines.succeeds(host, self._in_my_shop(commands))

    def output(self, host: str, command: str) -> str:
        """Return all that a command prints, whether or not it fails."""
        return self.run(host, f"{command} 2>&1 || true")

    def _in_my_shop(self, commands: str) -> str:
        return f"cd /root/my-shop\nif [ -e /etc/shop/shop.env ]; then {VARIABLES}; fi\n{commands}"

    def run_everywhere(self, commands: str) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda host: self.run(host, commands), self.hosts))

    def copy(self, source: str, files: str, target: str) -> None:
        """Copy files into another machine's ``my-shop``, as scp would."""
        self.run(source, f"rm -rf /shared/copied; install -d -m 700 /shared/copied; cp {files} /shared/copied")
        self.run(target, "cp /shared/copied/* .; rm -r /shared/copied")

    def await_log(self, host: str, text: str, since: float) -> None:
        search = f"journalctl --unit shop --since @{since:.0f} | grep -m 1 -F '{text}'"
        wait(lambda: self.succeeds(host, search), f"{host} logs {text}")

    def await_shipments(self) -> None:
        """Wait until a new order has been accepted, and it and all earlier ones are finished."""
        accepted = self.orders.accepted
        before = len(accepted)
        wait(lambda: len(accepted) > before, "a new order is accepted")
        orders = list(accepted)
        try:
            wait(lambda: not self.orders.unfinished(orders), "the orders are shipped")
        except Halted as error:
            raise Halted(f"{error}: {self.orders.unfinished(orders)} are missing") from None
        if repeated := self.orders.repeated():
            raise Halted(f"these steps took effect twice: {repeated}")

    def await_over(self, page: str) -> None:
        """Wait until the page's "It is over when" holds on every machine."""
        for host in self.hosts:
            try:
                wait(partial(self._is_over, page, host), f"it is over according to {page}", HEALTHY_WITHIN_S)
            except Halted as error:
                raise Halted(f"{error}: on {host}, it is not true that {self._unmet(page, host)}") from None

    def check_not_over(self, page: str, when: str, hosts: Iterable[str] = (), watch_s: float = WATCH_S) -> None:
        """Check that the page's "It is over when" keeps failing, on whichever machine the operator tries it."""
        hosts = list(hosts) or self.hosts
        reasons = set()
        deadline = time.monotonic() + watch_s
        for tried, host in enumerate(cycle(hosts)):
            if tried >= len(hosts) and time.monotonic() > deadline:
                break
            if not (unmet := self._unmet(page, host)):
                raise Halted(f"{page} says on {host} that it is over, {when}")
            reasons.add(unmet)
        print_line(f"    not over {when}; untrue: {'; '.join(sorted(reasons))}")

    def _is_over(self, page: str, host: str) -> bool:
        return not self._unmet(page, host)

    def _unmet(self, page: str, host: str) -> str:
        """Return the first of the page's conditions that does not hold, or "" if all do."""
        return next((words for words in conditions(page) if not CONDITIONS[words](self, host)), "")


def _tolerates_a_failure(site: Site, host: str) -> bool:
    return bool(re.search(r"^quorum +yes\ntolerates +1 more failure", site.output(host, "tenure status"), re.MULTILINE))


def _all_are_ready(site: Site, host: str) -> bool:
    probes = [f"curl --fail --silent --max-time 10 http://{site.address(each)}:8000/readyz" for each in site.hosts]
    return site.succeeds(host, "\n".join(probes))


def _doctor_is_satisfied(site: Site, host: str) -> bool:
    return not re.search("secret|not checked", site.output(host, "tenure doctor"))


def _old_secret_fails(site: Site, host: str) -> bool:
    return not site.succeeds(host, f"echo {site.leaked} > /tmp/old.secret; tenure health --secret-file /tmp/old.secret")


def _has_only_own_nodes(site: Site, host: str) -> bool:
    listed = re.findall(r"^([\d.]+):7101", site.output(host, "tenure members list"), re.MULTILINE)
    return set(listed) == set(map(site.address, site.hosts))


CONDITIONS: dict[str, Callable[[Site, str], bool]] = {
    "`tenure health` prints `no problems`": lambda site, host: "no problems" in site.output(host, "tenure health"),
    "`tenure status` shows: ```text quorum yes tolerates 1 more failure ```": _tolerates_a_failure,
    "`tenure status` says that the group tolerates 1 more failure": _tolerates_a_failure,
    "`tenure status` must also say that the group tolerates 1 more failure": _tolerates_a_failure,
    "`tenure doctor` must also have checked every node, and no longer mention the secret": _doctor_is_satisfied,
    "`/readyz` responds with 200 on every replica": _all_are_ready,
    "`tenure health` fails with the old secret": _old_secret_fails,
    "`tenure members list` shows only your own nodes": _has_only_own_nodes,
    "your own records show no unfinished work": lambda site, _: not site.orders.unfinished(site.owed),
}


def conditions(page: str) -> list[str]:
    """Return the keys of ``CONDITIONS`` in a page's "It is over when". Raises Halted if it names another command."""
    text = " ".join(read(page).partition("## It is over when")[2].split())
    found = sorted((words for words in CONDITIONS if words in text), key=text.index)
    for words in found:
        text = text.replace(words, "")
    if not found or re.search(r"`(tenure|systemctl|curl) ", text):
        raise Halted(f"add the conditions of {page} to CONDITIONS: {text}")
    return found
