"""The service in ``deploy/embedded`` with a certificate added, and a client outside the replicas."""

from __future__ import annotations

import os
import runpy
import secrets
import sys
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path

import tenure
from bench.report import ROOT
from tenure.cluster import Tls
from tests.support.certificates import Authority
from tests.system.year.datacenter import NAME, Machine
from tests.system.year.deployment import REQUEST_TIMEOUT_S, Deployment, View, request
from tests.system.year.ledger import Ledger

EXAMPLE = ROOT / "deploy/embedded"
GUNICORN_CONFIG = EXAMPLE / "gunicorn.conf.py"
WORKERS: int = runpy.run_path(str(GUNICORN_CONFIG))["workers"]
HTTP_PORT = 8000
RAFT_PORT = 7101
LEASE_S = 3
WORK_INTERVAL_S = 0.05
# Everything that must always have a holder, as the name of the lease and the slot.
POSTS = (
    ("consumer", 0),
    ("mailers", 0),
    ("mailers", 1),
    *((f"tenants/{tenant}", 0) for tenant in ("acme", "globex", "initech")),
)
DISCOVER = f"{NAME}:{RAFT_PORT}"
ZONES = 3
CERTIFICATE_LIFETIME = timedelta(days=90)


def zone_of(machine: Machine) -> str:
    return f"zone-{machine.number % ZONES}"


class Shop:
    """All replicas share one certificate. They have no admin secret, so no operator command could be run.

    Attributes:
        uses_tenure: whether the release that machines boot from now on uses tenure.
    """

    def __init__(self, directory: Path, replace_after_s: float) -> None:
        self.replace_after_s = replace_after_s
        self.uses_tenure = True
        self._starts_before_boot: dict[Machine, int] = {}
        self.ledger = Ledger(directory / "ledger")
        self._authority = Authority(directory)
        self._tls = Tls(str(directory / "tls.crt"), str(directory / "tls.key"), str(self._authority.ca))
        self.issue_certificate()
        self._database = directory / "shop.db"
        self._secret_file = directory / "shop.secret"
        client_secret = secrets.token_hex(32)
        self._secret_file.touch(0o600)
        self._secret_file.write_text(f"peer: {secrets.token_hex(32)}\nclient: {client_secret}\n")
        self.client = tenure.connect(
            discover=DISCOVER,
            secret={"client": client_secret},
            tls=self._authority.issue("client", ends_in=CERTIFICATE_LIFETIME),
            timeout=REQUEST_TIMEOUT_S,
            wait=False,
        )

    def issue_certificate(self, lifetime: timedelta = CERTIFICATE_LIFETIME) -> None:
        """Replace the replicas' certificate, and then its key."""
        new = self._authority.issue("next", NAME, ends_in=lifetime)
        os.replace(new.cert, self._tls.cert)
        os.replace(new.key, self._tls.key)

    def boot(self, machine: Machine) -> None:
        self._starts_before_boot[machine] = self.ledger.read().starts[machine.name]
        settings = {
            "PORT": HTTP_PORT,
            "TENURE_LISTEN": f"0.0.0.0:{RAFT_PORT}",
            "TENURE_DISCOVER": DISCOVER,
            "TENURE_SECRET_FILE": self._secret_file,
            "TENURE_TLS_CERT": self._tls.cert,
            "TENURE_TLS_KEY": self._tls.key,
            "TENURE_TLS_CA": self._tls.ca,
            "TENURE_DATA_DIR": machine.mount_point / "tenure",
            "TENURE_REPLACE_AFTER": self.replace_after_s,
            "TENURE_ZONE": zone_of(machine),
            "SHOP_DATABASE": self._database,
            "SHOP_PASSWORD": secrets.token_hex(16),
            "SHOP_LEASE_TIME": LEASE_S,
            "SHOP_PAUSE": WORK_INTERVAL_S,
            "YEAR_LEDGER": self.ledger.file,
        }
        release = f"tests.system.year.observer:{'service' if self.uses_tenure else 'release_without_tenure'}()"
        machine.boot(
            [sys.executable, "-m", "gunicorn", f"--config={GUNICORN_CONFIG}", f"--chdir={EXAMPLE}", release],
            {name: str(value) for name, value in settings.items()},
        )

    def is_ready(self, machine: Machine) -> bool:
        return request(machine, HTTP_PORT, "GET", "/readyz") is not None

    def denies_readiness(self, machine: Machine) -> bool:
        return request(machine, HTTP_PORT, "GET", "/readyz", status=503) is not None

    def has_booted(self, machine: Machine) -> bool:
        return self.ledger.read().starts[machine.name] >= self._starts_before_boot[machine] + WORKERS

    def cluster_ids(self, deployment: Deployment) -> set[str]:
        """Ask every serving replica which group it uses."""
        found: set[str] = set()

        def answers(machine: Machine) -> bool:
            if answer := request(machine, HTTP_PORT, "GET", "/cluster-id"):
                found.add(answer)
            return bool(answer)

        for machine in deployment.serving:
            deployment.center.wait(partial(answers, machine), f"{machine.name} reports its cluster id")
        return found

    def order(self, machine: Machine, number: int) -> bool:
        """Place an order, and return whether it was confirmed."""
        return request(machine, HTTP_PORT, "POST", f"/orders/{number}") is not None

    def restock(self, machine: Machine, item: int) -> bool:
        """Send a request that takes a lock, and return whether it succeeded."""
        return request(machine, HTTP_PORT, "POST", f"/restock/{item}") is not None

    def view(self) -> View | None:
        try:
            members = self.client.members.list()
        except tenure.Unavailable:
            return None
        voters = {each.node_id.rpartition(":")[0]: each for each in members if each.role in ("leader", "follower")}
        # A Raft leader that is removing itself is listed as leaving.
        leader = next((address for address, each in voters.items() if each.role == "leader"), None)
        missing = (address for address, each in voters.items() if not (each.connected and each.voter))
        return None if leader is None else View(leader, frozenset(voters), frozenset(missing))

    def grant(self, name: str) -> int | None:
        with suppress(tenure.Unavailable, tenure.Indeterminate):
            if lease := self.client.acquire(name, lease_time=LEASE_S):
                lease.release()
                return lease.token
        return None

    def close(self) -> None:
        self.client.close(limit=0)
