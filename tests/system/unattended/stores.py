"""The backends that store the jobs, and the faults of each."""

from __future__ import annotations

import argparse
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Protocol

from tenure.testing import NodeGroup, free_ports
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_redis import await_replica, sentinel_url, watched
from tests.system.unattended.trial import Trial

Fault = Callable[[Trial], None]


class Servers(Protocol):
    """The servers of one backend.

    Attributes:
        database: the URL that the application can use for its own transactions, or an empty string if there is none.
        loses_writes: whether the store can lose writes. If so, tenure rejects steps without an idempotency key, so the
            application uses none.
    """

    url: str
    database: str
    loses_writes: bool

    def faults(self) -> dict[str, Fault]: ...


class PostgreSQL:
    """A primary and a synchronous standby. The URL names both, and they swap roles at each switchover."""

    loses_writes = False

    def __init__(self, stack: ExitStack, options: argparse.Namespace, directory: Path) -> None:
        self._stack = stack
        self._primary: DurablePostgres = stack.enter_context(DurablePostgres().running())
        self._primary.set("wal_retrieve_retry_interval", "100ms")
        (port,) = free_ports(1)
        self._standby = self._add_standby(port)
        hosts = f"127.0.0.1:{self._primary.port},127.0.0.1:{port}"
        self.database = f"postgresql://shop@{hosts}/postgres?target_session_attrs=read-write"
        self.url = f"{self.database}&grace={options.lease}"

    def faults(self) -> dict[str, Fault]:
        return {
            "base backup": self._back_up,
            "vacuum": self._vacuum,
            "crash, workers survive": self._crash,
            "crash, no worker survives": self._reboot,
            "switchover": self._switch_over,
        }

    def _add_standby(self, port: int) -> DurablePostgres:
        standby = DurablePostgres(self._primary)
        standby.url = standby.url.replace(f":{standby.port}/", f":{port}/")
        standby.port = port
        standby.command += ["-p", str(port)]
        # Make replication synchronous first, because tenure rejects steps without a key while it is asynchronous.
        self._primary.set("synchronous_standby_names", "walreceiver")
        self._stack.enter_context(standby.running())
        return standby

    def _back_up(self, trial: Trial) -> None:
        self._primary.tool("pg_basebackup", "-d", self._primary.url, "-D", "backup", "--checkpoint=fast", "--no-sync")
        shutil.rmtree(f"{self._primary.home}/backup")

    def _vacuum(self, trial: Trial) -> None:
        self._primary.execute("VACUUM (FREEZE, ANALYZE)")
        self._primary.execute("VACUUM FULL tenure.tenure_documents, tenure.tenure_database, tenure.tenure_epoch")

    def _crash(self, trial: Trial) -> None:
        self._primary.stop()
        trial.let_pass(trial.options.outage)
        self._primary.start()

    def _reboot(self, trial: Trial) -> None:
        with trial.application_down():
            self._primary.stop()
            time.sleep(trial.options.outage)
            self._primary.start()

    def _switch_over(self, trial: Trial) -> None:
        old, self._primary = self._primary, self._standby
        old.shut_down()
        self._primary.execute("SELECT pg_promote()")
        self._standby = self._add_standby(old.port)


class Raft:
    """Three nodes with fsync durability."""

    database = ""
    loses_writes = False

    def __init__(self, stack: ExitStack, options: argparse.Namespace, directory: Path) -> None:
        self._group = stack.enter_context(NodeGroup(directory, options=("--durability", "fsync")))
        self.url = self._group.endpoints

    def faults(self) -> dict[str, Fault]:
        return {
            "leader killed": lambda trial: self._kill(trial, self._group.leader().address),
            "follower killed": lambda trial: self._kill(trial, self._group.followers()[0].address),
            "full restart, workers survive": self._restart,
            "full restart, no worker survives": self._reboot,
        }

    def _kill(self, trial: Trial, address: str) -> None:
        self._group.node(address).kill()
        trial.await_new_order()
        self._group.start()

    def _restart(self, trial: Trial) -> None:
        self._group.close()
        trial.let_pass(trial.options.outage)
        self._group.start()

    def _reboot(self, trial: Trial) -> None:
        with trial.application_down():
            self._group.close()
            time.sleep(trial.options.outage)
            self._group.start()


class Redis:
    """A primary, a replica and a Sentinel. Both faults lose writes that were confirmed."""

    database = ""
    loses_writes = True

    def __init__(self, stack: ExitStack, options: argparse.Namespace, directory: Path) -> None:
        self._primary, self._replica, self._sentinel = stack.enter_context(watched())
        self.url = f"{sentinel_url(self._sentinel)}?grace={options.lease}&durability=memory"

    def faults(self) -> dict[str, Fault]:
        return {"restart from an older snapshot": self._restart, "failover to a replica that lags": self._fail_over}

    def _restart(self, trial: Trial) -> None:
        self._primary.execute("SAVE")
        trial.await_new_order()
        self._primary.stop()
        trial.let_pass(trial.options.outage)
        self._primary.start()
        trial.submitter.submit_all_again()

    def _fail_over(self, trial: Trial) -> None:
        old, new = self._primary, self._replica
        await_replica(new, old)
        # With a wrong password the replica cannot reconnect, so it misses the next writes.
        new.execute("CONFIG", "SET", "masterauth", "wrong")
        new.execute("CLIENT", "KILL", "TYPE", "master")
        trial.await_new_order()
        old.stop()
        new.execute("CONFIG", "SET", "masterauth", "")
        trial.wait(self._ask_for_failover, "Sentinel has promoted the replica", 0.1)
        old.command = [*old.command[:2], "--replicaof", "127.0.0.1", str(new.port)]
        new.command = new.command[:2]
        old.start()
        self._primary, self._replica = new, old
        trial.submitter.submit_all_again()

    def _ask_for_failover(self) -> bool:
        """Request a failover and return whether it has finished. Sentinel rejects the request during a failover."""
        if self._sentinel.execute("SENTINEL", "get-master-addr-by-name", "shop")[1] == str(self._replica.port):
            return True
        with suppress(self._sentinel.redis.ResponseError):
            self._sentinel.execute("SENTINEL", "failover", "shop")
        return False


STORES: dict[str, Callable[[ExitStack, argparse.Namespace, Path], Servers]] = {
    "postgresql": PostgreSQL,
    "raft": Raft,
    "redis": Redis,
}
