"""MongoDB as the store, against real servers: a replica set of one member, and a server without replicas."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tenure.errors import AuthenticationError
from tests.stores.support_accounts import check_leases_and_jobs
from tests.stores.support_kills import check_leader_failover
from tests.stores.support_providers import PASSWORD, ServerContract, connection_error
from tests.stores.support_servers import Server, running_together
from tests.support import eventually
from tests.support.required import needs


class Mongodb(Server):
    patience_s = 60.0

    def __init__(self, *options: str) -> None:
        super().__init__()
        self.url = f"mongodb://127.0.0.1:{self.port}/shop?w=0&readPreference=secondary"
        self.command = [
            "mongod",
            "--dbpath=.",
            "--bind_ip=127.0.0.1",
            f"--port={self.port}",
            "--nounixsocket",
            *options,
        ]

    def execute(self, *words: Any) -> Any:
        with importlib.import_module("pymongo").MongoClient(
            "127.0.0.1", self.port, directConnection=True, timeoutMS=10000
        ) as client:
            return client.admin.command(*words or ["hello"])


@pytest.fixture(scope="module")
def server() -> Iterator[Mongodb]:
    needs("mongodb", "pymongo", "mongod")
    with Mongodb("--replSet=one").running() as started:
        started.execute("replSetInitiate")
        eventually(lambda: started.execute()["isWritablePrimary"], 30.0, "the member is the primary")
        yield started


class TestMongodb(ServerContract):
    monitors = 1

    @pytest.fixture(autouse=True)
    def _short_idle_time(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("tenure.stores.providers.mongodb.IDLE_MS", 500)


@pytest.mark.usefixtures("server")
def test_server_without_replicas_works_with_the_right_password() -> None:
    with Mongodb().running() as alone:
        roles = [{"role": "readWrite", "db": "tenure"}]
        alone.execute({"createUser": "app", "pwd": PASSWORD, "roles": roles, "writeConcern": {"j": True}})
        alone.command.append("--auth")
        alone.restart()
        url = f"mongodb://app:{PASSWORD}@127.0.0.1:{alone.port}"
        assert "authSource" in connection_error(url.replace(PASSWORD, PASSWORD * 2), AuthenticationError)
        assert "readWrite" in connection_error(f"{url}/other?authSource=admin", AuthenticationError)
        check_leases_and_jobs(url, runs=3)


@pytest.mark.shows("V12")
def test_clock_of_mongos_counts_as_a_gateways(server: Mongodb, monkeypatch: pytest.MonkeyPatch) -> None:
    with TestMongodb().opened(server.url) as store:
        assert store.clock_source == "database"
    database = importlib.import_module("pymongo.database").Database
    command = database.command
    monkeypatch.setattr(database, "command", lambda *arguments: command(*arguments) | {"msg": "isdbgrid"})
    with TestMongodb().opened(server.url) as store:
        assert store.clock_source == "gateway"


@pytest.mark.campaign
def test_cluster_of_three_survives_the_loss_of_its_leader(tmp_path: Path) -> None:
    needs("mongodb", "pymongo", "mongod")
    members = [Mongodb("--replSet=three", "--wiredTigerCacheSizeGB=0.25") for _ in range(3)]
    hosts = [{"_id": number, "host": f"127.0.0.1:{each.port}"} for number, each in enumerate(members)]
    with running_together(members):
        # A new member's oplog is short. A secondary that tries to follow it too early then avoids it for a minute, even
        # if it becomes the primary. Without chaining, the secondaries only ever try the primary.
        settings = {"electionTimeoutMillis": 2000, "heartbeatIntervalMillis": 500, "chainingAllowed": False}
        members[0].execute({"replSetInitiate": {"_id": "three", "members": hosts, "settings": settings}})
        # A member whose initial sync loses its source keeps waiting for that source, and confirms no write meanwhile.
        eventually(lambda: sum(each.execute()["secondary"] for each in members) == 2, 60.0, "both have synchronized")
        with importlib.import_module("pymongo").MongoClient([each["host"] for each in hosts], w=3) as client:
            client.shop.probes.insert_one({"shows": "that each member has reached the start of the others' oplogs"})
        check_leader_failover(
            members, lambda member: member.execute()["isWritablePrimary"], "mongodb://{}/shop".format, tmp_path
        )
