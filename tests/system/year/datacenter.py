"""Machines that come and go behind one DNS name. Each has its own namespaces, address, host name and disk."""

from __future__ import annotations

import ctypes
import math
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Literal

from bench.report import ROOT
from tests.cluster.faults.support_machine import SmallDisk
from tests.cluster.faults.support_netns import NETWORK, Network, NotPermitted, inside

NAME = "shop"
HUB = f"{NETWORK}.254"
# The address that has been free for longest is used next, so a long run uses each of them several times.
ADDRESSES = 32
# A journal at its longest and another one that was set aside must leave half of it free, or the health check warns.
DISK_BYTES = 512 << 20
# The time from SIGTERM until a machine must have stopped, as in Kubernetes.
GRACE_PERIOD_S = 30
PATIENCE_S = 60
POLL_S = 0.05
CLONE_NEWNS = 0x20000
TOOLS = {
    "dnsmasq": "dnsmasq-base",
    "nft": "nftables",
    "ip": "iproute2",
    "setpriv": "util-linux",
    "unshare": "util-linux",
}
DIES_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
OWN_NAMESPACES = ("unshare", "--pid", "--uts", "--mount-proc", "--kill-child")
SET_HOST_NAME = ("sh", "-c", 'hostname "$0" && exec "$@"')


class Halted(Exception):
    """The run cannot continue without an operator. The message says why."""


def missing_requirement() -> str | None:
    """Return the reason why this machine cannot run a data center, if there is one."""
    for tool, package in TOOLS.items():
        if shutil.which(tool) is None:
            return f"{tool} is not installed (Debian: {package})"
    if subprocess.run([*OWN_NAMESPACES, "--net", "true"], capture_output=True, check=False).returncode:
        return "creating namespaces is not permitted here; run this as root on Linux"
    return None


def children(pid: int) -> list[int]:
    """Return the processes that a process has started from its main thread."""
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


class Dns:
    """A dnsmasq server that answers for ``NAME``. Its answers are ``lag_s`` seconds out of date."""

    def __init__(self, directory: Path) -> None:
        self.lag_s = 0.0
        self._hosts = directory / "hosts"
        self._hosts.write_text(f"{HUB} dns.{NAME}\n")
        self._listed: list[str] = []
        self._changes: list[tuple[float, list[str]]] = []
        options = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", f"--local=/{NAME}/"]
        with (directory / "dnsmasq.log").open("w") as log:
            self._server = subprocess.Popen(
                [*DIES_WITH_PARENT, "dnsmasq", *options, f"--addn-hosts={self._hosts}"], stderr=log
            )

    def answers(self) -> bool:
        with suppress(OSError):
            return socket.gethostbyname(f"dns.{NAME}") == HUB
        return False

    def publish(self, addresses: list[str]) -> None:
        """Note the current addresses, and serve the changes that are due."""
        if addresses != self._listed:
            self._listed = addresses
            self._changes.append((time.monotonic(), addresses))
        while self._changes and self._changes[0][0] + self.lag_s <= time.monotonic():
            new = self._hosts.with_suffix(".new")
            new.write_text("".join(f"{address} {NAME}\n" for address in self._changes.pop(0)[1]))
            new.rename(self._hosts)
            self._server.send_signal(signal.SIGHUP)

    @contextmanager
    def silent(self) -> Iterator[None]:
        self._server.send_signal(signal.SIGSTOP)
        yield
        self._server.send_signal(signal.SIGCONT)

    def close(self) -> None:
        self._server.kill()
        self._server.wait()


class Machine:
    """One machine. Its program is process 1, as in a container.

    Attributes:
        uptimes: the periods in which it was switched on, on the monotonic clock. The last one may be endless.
    """

    def __init__(self, number: int, address: str, network: Network, directory: Path) -> None:
        self.number, self.address, self.name = number, address, f"machine-{number}"
        self.state: Literal["off", "running", "stopping"] = "off"
        self.uptimes: list[tuple[float, float]] = []
        self.log = directory / f"{self.name}.log"
        self.mount_point = directory / "disk"
        self.disk = SmallDisk(self.mount_point, DISK_BYTES)
        if not self.disk.mount():
            raise NotPermitted(self.disk.why_not)
        self._network = network
        self._stopping_since = 0.0

    def boot(self, command: Sequence[str], variables: Mapping[str, str]) -> None:
        self._network.plug(self.address)
        wrapped = [*DIES_WITH_PARENT, *self.disk.prefix, *OWN_NAMESPACES, *SET_HOST_NAME, self.name, *command]
        # Without cached bytecode, each machine would spend seconds on its imports.
        python = {
            "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])),
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTHONPYCACHEPREFIX": os.environ.get("PYTHONPYCACHEPREFIX") or str(ROOT / "build" / "pycache"),
        }
        with inside(self._network.machine(self.address)), self.log.open("a") as log:
            self._process = subprocess.Popen(
                wrapped, env={**os.environ, **python, **variables}, stdout=log, stderr=log, start_new_session=True
            )
        self.state = "running"
        self.uptimes.append((time.monotonic(), math.inf))

    def address_at(self, moment: float) -> str | None:
        """Return the address that it had at that time, or None if it was off."""
        return self.address if any(began <= moment <= ended for began, ended in self.uptimes) else None

    @property
    def pid(self) -> int:
        """The program's process id, as seen from outside the machine."""
        (pid,) = children(self._process.pid)
        return pid

    def terminate(self) -> None:
        os.kill(self.pid, signal.SIGTERM)
        self.state, self._stopping_since = "stopping", time.monotonic()

    def power_off(self) -> None:
        """Stop the machine at once. The others are not told, because its network goes down first."""
        if self.state != "off":
            self._network.unplug(self.address)
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self.state = "off"
            self.uptimes[-1] = (self.uptimes[-1][0], time.monotonic())

    def supervise(self) -> None:
        """Switch the machine off once its program has stopped. Raises Halted if that is too early or too late."""
        status = self._process.poll()
        if status is not None and self.state == "running":
            last = "\n".join(self.log.read_text().splitlines()[-10:])
            raise Halted(f"{self.name} exited by itself with status {status}:\n{last}")
        if status is not None:
            self.power_off()
        elif self.state == "stopping" and time.monotonic() > self._stopping_since + GRACE_PERIOD_S:
            raise Halted(f"{self.name} was still running {GRACE_PERIOD_S} s after SIGTERM")

    def firewall(self, rules: str) -> None:
        with inside(self._network.machine(self.address)):
            subprocess.run(["nft", "--file", "-"], input=rules, text=True, check=True)


class Datacenter:
    """All machines of a run. DNS lists those that are switched on, whether or not they are ready."""

    def __init__(self, directory: Path, network: Network, dns: Dns) -> None:
        self.directory, self.dns = directory, dns
        self.machines: list[Machine] = []
        self._network = network

    def new_machine(self, address: str | None = None) -> Machine:
        """Return a machine with an empty disk that has not been booted."""
        address = address or self.free_addresses()[0]
        self.machines.append(Machine(len(self.machines) + 1, address, self._network, self.directory))
        return self.machines[-1]

    def free_addresses(self) -> list[str]:
        """Return the addresses that no machine is using, beginning with the one that has been free for longest."""
        uses = sorted((ended, machine.address) for machine in self.machines for _, ended in machine.uptimes)
        freed_at = dict.fromkeys(self._network.addresses, 0.0) | {address: ended for ended, address in uses}
        return sorted((address for address, at in freed_at.items() if at < math.inf), key=freed_at.__getitem__)

    def switched_on(self) -> list[Machine]:
        return [machine for machine in self.machines if machine.state != "off"]

    def supervise(self) -> None:
        for machine in self.switched_on():
            machine.supervise()
        self.dns.publish([machine.address for machine in self.switched_on()])

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Supervise the machines until the condition holds. Raises Halted after ``PATIENCE_S``."""
        deadline = time.monotonic() + PATIENCE_S
        self.supervise()
        while not condition():
            if time.monotonic() > deadline:
                raise Halted(f"timed out after {PATIENCE_S} s waiting until {what}")
            time.sleep(POLL_S)
            self.supervise()

    def let_pass(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        self.wait(lambda: time.monotonic() >= until, f"{seconds:g} s have passed")

    @contextmanager
    def partition(self, side: Collection[Machine]) -> Iterator[None]:
        """Drop all packets between these machines and the others. Both sides still reach DNS and the clients."""
        others = ", ".join(machine.address for machine in self.switched_on() if machine not in side)
        for machine in side:
            machine.firewall(
                "table ip partition {\n"
                f"chain in {{ type filter hook input priority 0; ip saddr {{ {others} }} drop; }}\n"
                f"chain out {{ type filter hook output priority 0; ip daddr {{ {others} }} drop; }}\n"
                "}\n"
            )
        yield
        for machine in side:
            machine.firewall("delete table ip partition\n")

    def close(self) -> None:
        for machine in self.machines:
            machine.power_off()
            machine.disk.close()


def _use_own_resolver(directory: Path) -> None:
    """Replace /etc/resolv.conf for this process and its children only. They keep it until they exit."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "cannot create a mount namespace")
    (directory / "resolv.conf").write_text(f"nameserver {HUB}\n")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["mount", "--bind", directory / "resolv.conf", "/etc/resolv.conf"], check=True)
    # The namespaces then disappear with this process, even if it is killed.
    subprocess.run(["mount", "--mkdir", "--types", "tmpfs", "tmpfs", "/run/netns"], check=True)


@contextmanager
def private_network(keep: Path | None) -> Iterator[tuple[Network, Path]]:
    """Move this process into the hub of a new network. Provides it, and the directory for logs."""
    if reason := missing_requirement():
        raise SystemExit(reason)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as temporary:
        _use_own_resolver(Path(temporary))
        network = Network(ADDRESSES)
        network.make()
        for address in network.addresses:
            network.unplug(address)
        with inside(network.hub):
            yield network, keep.resolve() if keep else Path(temporary)


@contextmanager
def datacenter(network: Network, directory: Path) -> Iterator[Datacenter]:
    """Provide an empty data center that keeps its files in a new directory."""
    directory.mkdir(parents=True)
    with ExitStack() as stack:
        dns = stack.enter_context(closing(Dns(directory)))
        made = stack.enter_context(closing(Datacenter(directory, network, dns)))
        made.wait(dns.answers, "dnsmasq answers")
        yield made
