"""The faults that ``tests.system.platforms`` does not cause.

Each event begins and ends with three replicas, and none kills a majority of the voters.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

import tenure
from tenure.cluster.replica.phases import FORM_AFTER_S
from tests.system.year.datacenter import Halted, children
from tests.system.year.deployment import VOTERS
from tests.system.year.shop import LEASE_S
from tests.system.year.trial import Trial

# Long enough for replicas that have never seen a group to form one.
SPARES_ALONE_S = 3 * FORM_AFTER_S
DNS_LAG_S = 3
SHORT_CERTIFICATE = timedelta(seconds=8)
BALLAST = bytes(1 << 16)


def recycle_workers(trial: Trial) -> None:
    """gunicorn replaces every worker, beside a spare; no vote may move"""
    (spare,) = trial.add(1)
    voters = trial.settle()
    for machine in voters:
        for worker in children(machine.pid):
            starts = trial.shop.ledger.read().starts[machine.name]
            os.kill(worker, signal.SIGTERM)
            trial.await_workers(machine, starts + 1)
    if set(trial.settle()) != set(voters):
        raise Halted("recycling the workers moved a vote")
    trial.terminate([spare])


def reboot(trial: Trial) -> None:
    """all six replicas reboot, and the spares start first"""
    trial.add(VOTERS)
    voters = trial.settle()
    spares = [machine for machine in trial.serving if machine not in voters]
    # The spares stop first, so that none of them receives a vote and data on the way down.
    for machines in (spares, voters):
        trial.terminate(machines)
        trial.await_stopped(machines)
    for machine in spares:
        trial.shop.boot(machine)
        trial.await_booted(machine)
    trial.center.let_pass(SPARES_ALONE_S)
    for machine in voters:
        trial.shop.boot(machine)
    trial.await_ready(*spares, *voters)
    trial.terminate(spares)


def partition(trial: Trial) -> None:
    """the Raft leader and a spare are cut off from the others until it has been replaced"""
    spare, _ = trial.add(2)
    side = [trial.settle()[0], spare]
    with trial.center.partition(side):
        trial.await_voters(machine for machine in trial.serving if machine not in side)
        trial.center.let_pass(LEASE_S)
    # The old leader must now be able to vote again.
    trial.terminate([machine for machine in trial.settle() if machine not in side][:2])


def fill_disk(trial: Trial) -> None:
    """the Raft leader's disk is full until it has been replaced"""
    trial.add(1)
    full = trial.settle()[0]
    full.disk.fill()

    def has_stopped_voting() -> bool:
        # The journal is allocated in advance, so the node only notices after some megabytes.
        with suppress(tenure.Unavailable, tenure.Indeterminate):
            for _ in range(16):
                trial.shop.client.records.put("ballast", BALLAST)
        view = trial.views[-1][1]
        return view is not None and full.address not in view.voters - view.missing

    trial.center.wait(has_stopped_voting, f"{full.name} notices its full disk")
    voters = trial.await_voters(machine for machine in trial.serving if machine is not full)
    full.disk.empty()
    # It must now be able to vote again.
    trial.terminate(voters[:1])


def stale_dns(trial: Trial) -> None:
    """a rollout while DNS is several seconds out of date"""
    trial.center.dns.lag_s = DNS_LAG_S
    trial.roll_out_new_first()
    trial.settle()
    trial.center.dns.lag_s = 0


def silent_dns(trial: Trial) -> None:
    """DNS stops answering, and then the Raft leader's machine loses power"""
    trial.add(1)
    leader = trial.settle()[0]
    with trial.center.dns.silent():
        trial.kill(leader)
        trial.settle()


def reuse_addresses(trial: Trial) -> None:
    """new machines with empty disks get the addresses of a killed and of a stopped voter"""
    killed = trial.settle()[0]
    trial.kill(killed)
    trial.await_ready(trial.start(killed.address))
    stopped = trial.settle()[0]
    trial.terminate([stopped])
    trial.await_stopped([stopped])
    trial.await_ready(trial.start(stopped.address))


def renew_certificate(trial: Trial) -> None:
    """spares start with a certificate that is then renewed on disk, and they get the votes after it has expired"""
    voters = trial.settle()
    trial.shop.issue_certificate(SHORT_CERTIFICATE)
    expires_at = time.monotonic() + SHORT_CERTIFICATE.total_seconds()
    spares = [trial.start() for _ in range(VOTERS)]
    for machine in spares:
        trial.await_booted(machine)
    trial.shop.issue_certificate()
    trial.await_ready(*spares)
    trial.center.let_pass(expires_at + 1 - time.monotonic())
    trial.terminate(voters)


EVENTS: dict[str, Callable[[Trial], None]] = {
    event.__name__.replace("_", "-"): event
    for event in (
        recycle_workers,
        reboot,
        partition,
        fill_disk,
        stale_dns,
        silent_dns,
        reuse_addresses,
        renew_certificate,
    )
}
