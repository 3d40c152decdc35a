"""Follows the sections on systemd in docs/standalone.md and docs/commands.md, on three containers that run systemd."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager

from bench.report import print_line
from tests.docs.markdown import typed
from tests.system.platforms.images import SYSTEMD
from tests.system.platforms.shell import CPU_SHARES, Shell, cgroup_parent, wait
from tests.system.year.datacenter import Halted

HOSTS = ("tenure-1", "tenure-2", "tenure-3")
# systemd has to mount file systems, and /proc/sys stays read-only so that it cannot configure the host.
OPTIONS = "--cap-add SYS_ADMIN --cgroupns private --security-opt apparmor=unconfined --tmpfs /run --tmpfs /tmp"
TENURE = "env $(cat /etc/tenure/client.env) /opt/tenure/bin/tenure"
PRIVATE_FILES = {"node.secrets": "tenure", "client.secrets": "worker"}


class Machines:
    """Runs commands as root on the machines, in a directory with ``deploy/`` and the keys."""

    def __init__(self, shell: Shell, network: str) -> None:
        self.shell = shell
        self.containers: dict[str, str] = {}
        self.network = network
        shell.run("install -d -m 755 shared; install -m 666 /dev/null shared/events")

    def add(self, host: str, image: str, options: str = "") -> None:
        container = self.containers[host] = f"{self.network}-{host}"
        directory = shlex.quote(str(self.shell.directory))
        self.shell.run(
            f"docker run --detach --name {container} --hostname {host} --network {self.network} "
            f"--network-alias {host} --volume {directory}:/root/checkout:ro --workdir /root/checkout "
            f"--volume {directory}/shared:/shared --cgroup-parent={cgroup_parent(self.shell)} "
            f"--cpu-shares {CPU_SHARES} {OPTIONS} {options} {image}"
        )

    def keep_journal(self, host: str) -> None:
        """Copy a machine's journal to the log of the commands."""
        self.succeeds(host, "journalctl --no-pager --unit tenure --unit worker --unit consumer --unit shop")

    def remove(self, *hosts: str) -> None:
        """Switch these machines off at once, and destroy their disks."""
        self.shell.succeeds(f"docker rm --force {' '.join(self.containers[host] for host in hosts)}")
        for host in hosts:
            del self.containers[host]

    def close(self) -> None:
        for host in self.containers:
            self.keep_journal(host)
        self.remove(*self.containers)

    def run(self, host: str, commands: str) -> str:
        return self.shell.run(self._on(host, commands)).strip()

    def succeeds(self, host: str, commands: str) -> bool:
        return self.shell.succeeds(self._on(host, commands))

    def _on(self, host: str, commands: str) -> str:
        return f"docker exec {self.containers[host]} sh -ec {shlex.quote(commands)}"

    def await_boot(self) -> None:
        ready = "systemctl is-active multi-user.target"
        wait(lambda: all(self.succeeds(host, ready) for host in self.containers), "systemd has started")

    def await_nodes(self) -> None:
        commands = "\n".join(f"{TENURE} status --connect {host}:7101" for host in HOSTS)
        wait(lambda: self.succeeds(HOSTS[0], commands), "all nodes answer")

    def events(self) -> list[list[str]]:
        """Return the lines that the workers have written. See ``image/worker.py``."""
        return [line.split() for line in (self.shell.directory / "shared/events").read_text().splitlines()]

    def await_worker(self, after: int) -> tuple[str, int]:
        """Return the host and the token of the first worker that starts with a token above ``after``."""

        def started() -> list[tuple[str, int]]:
            return [
                (host, int(token)) for event, host, token in self.events() if event == "start" and int(token) > after
            ]

        return wait(started, "a new worker starts")[0]


@contextmanager
def _boot(shell: Shell, network: str) -> Iterator[Machines]:
    with closing(Machines(shell, network)) as machines:
        for host in HOSTS:
            machines.add(host, SYSTEMD)
        machines.await_boot()
        yield machines


def _install(machines: Machines) -> None:
    print_line("installing the units")
    shell = machines.shell
    shell.run(typed("docs/security.md", "umask"))
    for host in HOSTS:
        shell.run(f"sed -i 's/^TENURE_ADVERTISE=.*/TENURE_ADVERTISE={host}:7101/' deploy/systemd/node.env")
        # The line that installs tenure needs the network, so it has run in the image.
        machines.run(host, typed("docs/standalone.md", "systemctl enable --now tenure"))
        machines.run(host, typed("docs/standalone.md", "systemctl enable --now worker"))
    for name, reader in PRIVATE_FILES.items():
        for user in ("tenure", "worker", "nobody"):
            if machines.succeeds(HOSTS[0], f"runuser -u {user} -- test -r /etc/tenure/{name}") != (user == reader):
                raise Halted(f"the user {reader} must be able to read {name}, and no other, but {user} differs")
    machines.await_nodes()


def _hand_over(machines: Machines, action: str, host: str, token: int) -> tuple[str, int]:
    print_line(f"systemctl {action} worker")
    machines.run(host, f"systemctl {action} worker")
    if ["stop", host, str(token)] not in machines.events():
        raise Halted(f"`systemctl {action}` did not let the worker finish")
    if token in [lease["token"] for lease in json.loads(machines.run(host, f"{TENURE} leases --json"))["leases"]]:
        raise Halted(f"`systemctl {action}` has left the lock to expire")
    if machines.succeeds(host, "systemctl is-failed worker"):
        raise Halted(f"`systemctl {action}` has left the unit failed")
    return machines.await_worker(after=token)


def _kill(machines: Machines, host: str, unit: str) -> None:
    main_pid = f"systemctl show --value --property MainPID {unit}"
    killed = machines.run(host, main_pid)
    machines.run(host, f"systemctl kill --kill-whom main --signal KILL {unit}")
    wait(lambda: machines.run(host, main_pid) not in (killed, "0"), f"systemd restarts {unit}.service")


def units(shell: Shell, network: str) -> None:
    with _boot(shell, network) as machines:
        _install(machines)
        host, token = machines.await_worker(after=0)
        host, token = _hand_over(machines, "restart", host, token)
        stopped = host
        host, token = _hand_over(machines, "stop", host, token)
        machines.run(stopped, "systemctl start worker")

        print_line("killing a node and the worker's `tenure run`")
        _kill(machines, host, "tenure")
        _kill(machines, host, "worker")
        machines.await_nodes()
        _, token = machines.await_worker(after=token)

        print_line("rebooting all machines")
        containers = " ".join(machines.containers.values())
        shell.run(f"docker stop --timeout 120 {containers}")
        token = int(machines.events()[-1][-1])
        shell.run(f"docker start {containers}")
        # A group that had lost its data would begin with small tokens again.
        machines.await_worker(after=token)
        if overlaps := [event for event in machines.events() if event[0] == "overlap"]:
            raise Halted(f"two workers ran at once: {overlaps}")


def _journal(machines: Machines, host: str) -> str:
    return machines.run(host, "journalctl --no-pager --output cat --unit consumer")


def _await_daemon(machines: Machines, after: int) -> tuple[str, int]:
    """Return the host and the token of the first program that works with a token above ``after``."""

    def working() -> list[tuple[str, int]]:
        return [
            (host, int(token))
            for host in HOSTS
            for token in re.findall(r"^working with token (\d+)$", _journal(machines, host), re.MULTILINE)
            if int(token) > after
        ]

    return min(wait(working, "a new program works"), key=lambda each: each[1])


def _signal_daemon(machines: Machines, leader: str, commands: str) -> None:
    """Run the commands on every machine, and check that they reload the program, and end no process."""
    print_line(commands.strip())
    processes = "pgrep --uid consumer --full 'tenure|consume'"
    before = [machines.run(host, processes) for host in HOSTS]
    reloads = _journal(machines, leader).count("reloading\n")
    received = {host: _journal(machines, host).count("received SIGHUP") for host in HOSTS}
    for host in HOSTS:
        machines.run(host, commands)
    wait(lambda: _journal(machines, leader).count("reloading\n") > reloads, "the program reloads")
    wait(lambda: all(_journal(machines, it).count("received SIGHUP") > received[it] for it in HOSTS), "all are told")
    # A shell's child has its parent's command line for a moment.
    wait(lambda: [machines.run(host, processes) for host in HOSTS] == before, "the same processes run", 10)


def daemon_unit(shell: Shell, network: str) -> None:
    with _boot(shell, network) as machines:
        print_line("installing the unit of docs/commands.md")
        shell.run(typed("docs/commands.md", "openssl rand"))
        shell.run(r"sed -i 's/10[.]0[.]0[.]/tenure-/g' deploy/daemon/tenure.env")
        for host in HOSTS:
            machines.run(host, typed("docs/commands.md", "systemctl enable"))
        host, token = _await_daemon(machines, after=0)
        _signal_daemon(machines, host, "systemctl reload consumer")
        _signal_daemon(machines, host, typed("docs/commands.md", "systemctl kill"))
        _signal_daemon(machines, host, "systemctl kill --signal HUP consumer")

        print_line("systemctl stop consumer")
        machines.run(host, "systemctl stop consumer")
        if "\nstopping\n" not in _journal(machines, host) or machines.succeeds(host, "systemctl is-failed consumer"):
            raise Halted("`systemctl stop` did not let the program finish, or has left the unit failed")
        stopped = host
        host, token = _await_daemon(machines, after=token)
        machines.run(stopped, "systemctl start consumer")
        check = typed("docs/commands.md", "/opt/tenure/bin/tenure health")
        wait(lambda: all(machines.succeeds(each, check) for each in HOSTS), "`tenure health` reports no problem")

        print_line("killing `tenure run`")
        _kill(machines, host, "consumer")
        _, token = _await_daemon(machines, after=token)
        wait(lambda: all(machines.succeeds(each, check) for each in HOSTS), "`tenure health` reports no problem")

        print_line("rebooting all machines")
        group = check.replace("tenure health", "tenure status").strip() + " | grep '^cluster id'"
        cluster_id = machines.run(host, group)
        containers = " ".join(machines.containers.values())
        shell.run(f"docker stop --timeout 120 {containers}; docker start {containers}")
        machines.await_boot()
        wait(lambda: all(machines.succeeds(each, check) for each in HOSTS), "`tenure health` reports no problem")
        running = "pgrep --uid consumer --full '^/bin/sh /usr/local/bin/consume'"
        wait(lambda: sum(machines.succeeds(each, running) for each in HOSTS) == 1, "the program runs on one machine")
        if machines.run(host, group) != cluster_id:
            raise Halted("the reboot has lost the group")
