"""The procedures that the guide and the runbook print for plain machines, under a real systemd while orders flow."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from bench.report import print_line
from tests.docs.markdown import typed
from tests.system.platforms.orders import KEY_TTL_S, STEPS
from tests.system.platforms.plain import HEALTHY_WITHIN_S, RELEASE, RESTART, Site, mentioned
from tests.system.platforms.shell import Shell, wait
from tests.system.platforms.systemd import Machines
from tests.system.year.datacenter import Halted

DISK_FULL = "docs/runbook/disk-full.md"
MACHINE_DOWN = "docs/runbook/machine-down.md"
NO_QUORUM = "docs/runbook/no-quorum.md"
NOT_READY = "docs/runbook/not-ready.md"
SECRETS = "docs/runbook/secrets.md"
CHECKED_PAGES = (DISK_FULL, MACHINE_DOWN, NO_QUORUM, NOT_READY, SECRETS)
GUIDE = "docs/raft-group.md"
FAILOVERS = "docs/runbook/failover.md"

INSTALL = typed("docs/raft-group.md", "systemctl enable --now shop")
SAVE_ID = typed("docs/raft-group.md", ">> /etc/shop/shop.env")
FAULTY_MIGRATION = """
@background.migration("schema-v3", is_applied=lambda: shop.schema_version() >= 3)
def add_discounts():
    shop.migrate_to(3)
"""
# A node only notices that its disk is full when it has used up the space that it has reserved.
WRITE_A_LOT = """
import tenure
with tenure.connect() as coordinator:
    for _ in range(200):
        coordinator.records.put("ballast", bytes(50_000), timeout=60)
"""
# Only `tenure status` shows a lost machine in the first 45 seconds.
UNTIL_VOTER_MISSING_S = 50
# A node whose disk is full starts again every 30 seconds.
TWO_NODE_RESTARTS_S = 70


def install(site: Site) -> None:
    """Paste all the guide's blocks at once, on the first machine long before the others."""
    site.shell.inside("my-shop").run(typed("docs/raft-group.md", "> password.env"))
    first, *others = [site.add() for _ in range(3)]
    status = typed("docs/raft-group.md", "set -a; . /etc/shop/shop.env")
    # A terminal goes on after a command has failed.
    pasted = f"set +e\n{INSTALL}\n{status}\n{SAVE_ID}"
    began = time.time()
    with ThreadPoolExecutor() as pool:
        terminals = [pool.submit(site.run, first, pasted)]
        try:
            site.await_log(first, "replica.waiting", began)
            site.check_not_over(NOT_READY, "before the other machines are installed", [first], watch_s=0)
        finally:
            terminals += [pool.submit(site.run, host, pasted) for host in others]
        for terminal in terminals:
            terminal.result()
    ids = {site.run(host, "echo $TENURE_CLUSTER_ID") for host in site.hosts}
    if len(ids) != 1 or not re.fullmatch(r"[0-9a-f]{32}", min(ids)):
        raise Halted(f"the machines have saved the ids {ids}")
    site.await_over(NOT_READY)
    wait(lambda: site.succeeds(first, "tenure doctor"), "`tenure doctor` accepts the installation")


def release(site: Site) -> None:
    """a release with a migration and its rollback, and a release whose migration fails"""
    site.run_everywhere("cp app.py previous.py")
    second = f"sed 's/key_ttl=3600/key_ttl={KEY_TTL_S}/' /root/checkout/image/second_app.py > app.py"
    for host in site.hosts:
        site.run(host, f"{second}\n{RELEASE}")
        site.await_log(host, "migrated to version 2", since=0)
    site.await_over(NOT_READY)
    for host in site.hosts:
        site.run(host, f"cp previous.py app.py\n{RELEASE}")
    site.await_over(NOT_READY)

    host = site.hosts[0]
    copy_files, restart, _ = RELEASE.splitlines()
    site.run(host, f"cat >> app.py <<'END'\n{FAULTY_MIGRATION}END")
    if site.succeeds(host, RELEASE):
        raise Halted("the guide's commands let the rollout of a failing migration continue")
    site.check_not_over(NOT_READY, "while the migration fails")
    site.run(host, f"cp previous.py app.py\n{copy_files}")
    site.check_not_over(NOT_READY, f"without `{restart}`")
    site.run(host, RESTART)
    site.await_over(NOT_READY)


def _install_like(site: Site, survivor: str, host: str) -> None:
    site.copy(survivor, mentioned(MACHINE_DOWN, "/etc/shop/*"), host)
    site.run(host, INSTALL)


def replace(site: Site) -> None:
    """a machine is gone for good, and one with another address takes its place"""
    *survivors, lost = site.hosts
    old = site.address(lost)
    site.destroy(lost)
    wait(lambda: "0 more failures" in site.output(survivors[0], "tenure status"), "the loss is noticed")
    site.check_not_over(MACHINE_DOWN, "while the machine is missing", watch_s=UNTIL_VOTER_MISSING_S)
    new = site.add()
    edit = typed("docs/runbook/machine-down.md", "sed -i")
    for host in survivors:
        site.run(host, edit.replace("10.0.0.3", old).replace("10.0.0.4", site.address(new)))
    site.check_not_over(MACHINE_DOWN, "without the new machine's installation", survivors)
    _install_like(site, survivors[0], new)
    site.await_over(MACHINE_DOWN)


def _move_state(site: Site, host: str, change_mount: str) -> None:
    site.run(
        host,
        f"systemctl stop shop; cp -a /var/lib/shop /root/state; {change_mount}\n"
        f"rm -rf /var/lib/shop/*; cp -a /root/state/. /var/lib/shop; rm -r /root/state\n{RESTART}",
    )


def disk_full(site: Site) -> None:
    """a log fills a voter's disk until its node stops"""
    host, other, _ = site.hosts
    _move_state(site, host, "mount -t tmpfs -o size=200m tmpfs /var/lib/shop")
    site.await_over(DISK_FULL)
    began = time.time()
    site.succeeds(host, "cat /dev/zero > /var/lib/shop/debug.log")
    wait(lambda: "storage_nearly_full" in site.output(other, "tenure health"), "the full disk is reported")
    site.check_not_over(DISK_FULL, "while the disk is full", watch_s=0)

    def has_stopped() -> bool:
        site.succeeds(other, f"python -c '{WRITE_A_LOT}'")
        return site.succeeds(host, f"journalctl --unit shop --since @{began:.0f} | grep -m 1 journal.failed")

    wait(has_stopped, "the node stops")
    site.run(host, mentioned(DISK_FULL, "df -h /var/lib/shop"))
    site.check_not_over(DISK_FULL, "while the node keeps stopping", watch_s=TWO_NODE_RESTARTS_S)
    site.run(host, "rm /var/lib/shop/debug.log")
    site.await_over(DISK_FULL)
    _move_state(site, host, "umount /var/lib/shop")


def _await_orders(site: Site, number: int = 3) -> list[int]:
    """Return the next orders that are accepted."""
    accepted = site.orders.accepted
    # An order may be on its way.
    first = len(accepted) + 1
    wait(lambda: len(accepted) >= first + number, "orders are accepted")
    return accepted[first : first + number]


def _await_step(site: Site, step: str, orders: list[int]) -> None:
    wait(lambda: site.orders.done(step).keys() >= set(orders), f"the step {step} is done for {orders}")


def _recover(site: Site, host: str) -> None:
    preview = mentioned(NO_QUORUM, "tenure recover")

    def lists_every_survivor() -> bool:
        printed = site.output(host, preview)
        listed = re.findall(r"^([\d.]+):7101 ", printed, re.MULTILINE)
        return "nothing was changed" in printed and set(listed) == set(map(site.address, site.hosts))

    wait(lists_every_survivor, "`tenure recover` lists every survivor")
    site.check_not_over(NO_QUORUM, "while the group has no quorum", watch_s=0)
    site.run(host, mentioned(NO_QUORUM, "tenure recover --yes"))


def _runs(site: Site, host: str, state: str) -> list[int]:
    listing = json.loads(site.run(host, f"tenure jobs list orders --state {state} --limit 1000 --json || true"))
    return [int(run["id"].removeprefix("order-")) for run in listing["runs"]]


def _resolve_doubts(site: Site, host: str) -> bool:
    """Decide each run in doubt from the records of the services. Return whether no problem is left."""
    resolve = mentioned(FAILOVERS, "tenure jobs resolve JOB ID --done --result JSON")
    for order in _runs(site, host, "in_doubt"):
        shown = site.output(host, f"tenure jobs show orders order-{order}")
        (step,) = re.findall(rf"^orders +order-{order} +({'|'.join(STEPS)}) ", shown, re.MULTILINE)
        if not site.orders.unfinished([order]):
            command = mentioned(FAILOVERS, "tenure jobs cancel JOB ID")
        elif order in site.orders.done(step):
            command = resolve.replace("JSON", "null")
        else:
            command = resolve.replace("--done --result JSON", "--not-done")
        command = command.replace("JOB ID", f"orders order-{order}")
        print_line(f"    in doubt at the step {step}: {command}")
        site.run(host, command)
    return site.succeeds(host, "tenure health")


def _finish_recovery(site: Site, host: str, backup_time: str = "") -> None:
    """Follow the last two steps of a recovery, and check before each that it is not over."""
    wait(lambda: "1 more failure" in site.output(host, "tenure status"), "the new group has three voters")
    site.check_not_over(NO_QUORUM, "without an answer to the incident")
    shown = site.output(host, mentioned(NO_QUORUM, "tenure incident"))
    times = re.findall(r"--restored-to (\d\S+)", shown)
    if backup_time:
        times.append(backup_time)
    an_hour_ago = time.strftime("%FT%TZ", time.gmtime(time.time() - 3600))
    before = min(times, default=an_hour_ago)
    answer = typed("docs/runbook/no-quorum.md", "shop -- tenure incident").partition(" -- ")[2]
    site.run(host, f"BEFORE={before}\n{answer}")
    wait(
        lambda: _resolve_doubts(site, host) and not _is_catching_up(site, host), "no problem is left", HEALTHY_WITHIN_S
    )

    site.check_not_over(NO_QUORUM, "without submitting the lost runs")
    submit = typed("docs/runbook/no-quorum.md", "tenure jobs submit")
    for order in site.orders.unfinished(site.owed):
        charged = site.orders.done("charge").get(order)
        if charged is None or time.time() < charged + KEY_TTL_S / 2:
            print_line(f"    submitting order {order} again")
            site.run(host, submit.replace("17", str(order)))
        else:
            print_line(f"    shipping order {order} by hand, because the key of its charge is too old")
            site.orders.ship_by_hand(order)
    site.await_over(NO_QUORUM)


def _is_catching_up(site: Site, host: str) -> bool:
    """Return whether a run from before the failure is still open."""
    states = ("ready", "running", "waiting", "in_doubt")
    return any(set(site.owed).intersection(_runs(site, host, state)) for state in states)


def lose_two(site: Site) -> None:
    """two machines lose their disks, and the survivor has missed the last orders"""
    survivor, *lost = site.hosts
    # The survivor is cut off rather than paused, or it would later find the missed writes in its sockets.
    network = f"{site.machines.network} {site.containers([survivor])}"
    site.shell.run(f"docker network disconnect {network}")
    _await_step(site, "ship", _await_orders(site))
    with site.orders.holding("charge"):
        _await_orders(site)
        site.destroy(*lost)
    site.owed = list(site.orders.accepted)
    site.shell.run(f"docker network connect --ip {site.address(survivor)} {network}")
    _recover(site, survivor)
    site.check_not_over(NO_QUORUM, "without new machines")
    for host in lost:
        _install_like(site, survivor, site.add(host))
    _finish_recovery(site, survivor)


def shutdown(site: Site) -> None:
    """the replicas are stopped one after the other and started again, and then all machines lose power"""
    *others, last = site.hosts
    for host in site.hosts:
        site.run(host, mentioned(GUIDE, "systemctl stop shop"))
    site.check_not_over(NO_QUORUM, "while all replicas are stopped", watch_s=0)
    start = mentioned(GUIDE, "systemctl start shop")
    began = time.time()
    for host in others:
        site.run(host, start)
    for host in others:
        site.await_log(host, "Application startup complete", began)
    site.check_not_over(NO_QUORUM, "without starting the last replica")
    if any("1 more failure" in site.output(host, "tenure status") for host in others):
        raise Halted(f"{GUIDE} says that the group is whole again, without starting the last replica")
    site.run(last, start)
    _await_resumption(site)

    everything = site.containers(site.hosts)
    site.shell.run(f"docker kill {everything}; docker start {everything}")
    site.machines.await_boot()
    _await_resumption(site)


def _await_resumption(site: Site) -> None:
    wait(lambda: site.succeeds(site.hosts[0], "tenure status"), "the group resumes")
    site.owed = list(site.orders.accepted)
    # An interrupted call is in doubt if the machines were down for longer than its key lasts.
    wait(
        lambda: _resolve_doubts(site, site.hosts[0]) and not site.orders.unfinished(site.owed),
        "the orders ship",
        HEALTHY_WITHIN_S,
    )
    site.await_over(NO_QUORUM)


def _back_up(site: Site, host: str) -> tuple[str, str]:
    """Return the path of a backup that all machines have but only root can read, and the time at which it began."""
    began = time.strftime("%FT%TZ", time.gmtime())
    saved = site.run(host, typed("docs/runbook/no-quorum.md", "$(date +%F)"))
    (file,) = re.findall(r"^backup +(\S+)", saved, re.MULTILINE)
    site.run(host, f"install -m 600 {file} /shared/backup; rm {file}")
    return "/shared/backup", began


def _restore_and_recover(site: Site, backup: str, backup_time: str) -> None:
    host = site.hosts[0]
    site.run(host, f"BACKUP={backup}\n" + typed("docs/runbook/no-quorum.md", "$BACKUP"))
    for each in site.hosts:
        site.run(each, mentioned(NO_QUORUM, "systemctl start shop"))
    _recover(site, host)
    _finish_recovery(site, host, backup_time)


def restore(site: Site) -> None:
    """all data is lost, and the backup is older than the idempotency keys"""
    host = site.hosts[0]
    orders = site.orders
    with orders.holding("charge"):
        in_backup = _await_orders(site)
        backup, backup_time = _back_up(site, host)
    _await_step(site, "ship", in_backup + _await_orders(site))
    finished = time.time()
    wait(lambda: time.time() > finished + KEY_TTL_S, "the provider has forgotten the keys")
    # The backup also lacks an order that is charged but not shipped, and some that have not begun.
    with orders.holding("ship"):
        _await_step(site, "charge", _await_orders(site, 1))
        with orders.holding("charge"):
            _await_orders(site)
            site.run_everywhere("systemctl kill --signal STOP shop")
            site.run_everywhere("rm -r /var/lib/shop/tenure/*; systemctl kill --signal KILL shop")
    site.owed = list(orders.accepted)

    site.run(host, mentioned(NO_QUORUM, "tenure snapshot inspect FILE").replace("FILE", backup))
    for each in site.hosts:
        site.run(each, typed("docs/runbook/no-quorum.md", "mv /var/lib/shop/tenure"))
    _restore_and_recover(site, backup, backup_time)


def rebuild(site: Site) -> None:
    """all machines are gone, and a backup is restored on new ones"""
    backup, backup_time = _back_up(site, site.hosts[0])
    with site.orders.holding("charge"):
        _await_orders(site)
        site.destroy(*site.hosts)
    site.owed = list(site.orders.accepted)
    for host in ("web-1", "web-2", "web-3"):
        site.run(site.add(host), INSTALL.replace(mentioned(NO_QUORUM, "--now"), ""))
    _restore_and_recover(site, backup, backup_time)
    site.run_everywhere(SAVE_ID)


def new_secret(site: Site) -> None:
    """a leaked secret is replaced in two rounds of restarts"""
    first, *_, last = site.hosts
    site.leaked = site.run(first, "cat /etc/shop/shop.secret")
    site.check_not_over(SECRETS, "while the leaked secret is in use", watch_s=0)
    roll_out = typed("docs/security.md", "shop.secret /etc/shop systemctl")

    def change(edit: str) -> None:
        site.run(first, edit)
        for host in site.hosts[1:]:
            site.copy(first, "shop.secret", host)

    change(typed("docs/security.md", "openssl rand -hex 32; cat shop.secret"))
    for host in site.hosts:
        site.run(host, roll_out)
    confirmation = mentioned(SECRETS, "every replica lists the same secret first")
    wait(lambda: confirmation in site.output(first, "tenure doctor"), "`tenure doctor` confirms the new secret")
    site.check_not_over(SECRETS, "without the second round", watch_s=0)

    change(typed("docs/security.md", "head -n 1"))
    for host in site.hosts[:-1]:
        site.run(host, roll_out)
    site.run(last, roll_out.splitlines()[0])
    site.check_not_over(SECRETS, "without the last restart")
    site.run(last, roll_out)
    site.await_over(SECRETS)
    for host in site.hosts:
        download = f"tenure snapshot save /tmp/stolen --any-node --connect {site.address(host)}:7101"
        if site.succeeds(first, f"echo {site.leaked} > /tmp/old.secret; {download} --secret-file /tmp/old.secret"):
            raise Halted(f"the leaked secret still downloads all data from {host}")


PROCEDURES: dict[str, Callable[[Site], None]] = {
    procedure.__name__.replace("_", "-"): procedure
    for procedure in (release, new_secret, replace, disk_full, shutdown, lose_two, restore, rebuild)
}


def _restart_and_check(site: Site) -> None:
    """Restart every service, because a procedure may have left files with which it cannot start."""
    for host in site.hosts:
        site.run(host, RESTART)
    site.await_shipments()
    site.await_over(MACHINE_DOWN)


def follow(shell: Shell, network: str, subnet: str, names: list[str], announce: Callable[[str], None]) -> None:
    """Install the service, and follow these procedures. Raises Halted if one fails."""
    with closing(Machines(shell, network)) as machines:
        site = Site(machines, subnet)
        announce("installing the service")
        install(site)
        with site.orders.flowing():
            _restart_and_check(site)
            for number, name in enumerate(names, 1):
                announce(f"[{number}/{len(names)}] {name}")
                PROCEDURES[name](site)
                _restart_and_check(site)
        announce(f"{len(site.orders.accepted)} orders were accepted, and none was lost or charged twice")
