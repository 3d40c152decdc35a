"""MySQL and MariaDB as the store, against real servers."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

import tenure
from tenure.errors import AuthenticationError
from tenure.stores import FIRST_EPOCH, lookup
from tests.stores.support_accounts import printed_setup
from tests.stores.support_mysql import Mysql
from tests.stores.support_providers import (
    PASSWORD,
    ServerContract,
    certificates,
    connection_error,
    take_and_release,
)
from tests.support import eventually


@pytest.fixture(scope="module", params=["mysql", "mariadb"])
def server(request: pytest.FixtureRequest) -> Iterator[Mysql]:
    with Mysql(request.param).running() as started:
        started.execute("CREATE DATABASE shop")
        # The MariaDB server runs without accounts.
        if request.param == "mysql":
            started.url = started.url.replace("root@", "shop@")
            started.execute("CREATE USER shop", "USE shop", *printed_setup(started.url).split(";")[:-1])
        yield started


def as_root(server: Mysql, database: str) -> str:
    return f"mysql://root@127.0.0.1:{server.port}/{database}"


class TestMysql(ServerContract):
    def test_every_change_of_server_starts_a_new_epoch(self, server: Mysql) -> None:
        server.execute("CREATE DATABASE moves", "SET GLOBAL server_id = 1")
        with self.opened(as_root(server, "moves")) as store:
            epochs = [store.read("n/a", 5.0).epoch]
        for server_id in (2, 1):
            server.execute(f"SET GLOBAL server_id = {server_id}")
            with self.opened(as_root(server, "moves")) as store:
                epochs.append(store.read("n/a", 5.0).epoch)
        assert len(set(epochs)) == 3
        assert [epoch.startswith(FIRST_EPOCH) for epoch in epochs] == [True, False, False]


def test_backup_lock_and_table_rebuild_keep_the_epoch(server: Mysql) -> None:
    with TestMysql().opened(server.url) as store:
        epoch = store.read("n/a", 5.0).epoch
        server.execute("FLUSH TABLES WITH READ LOCK", "UNLOCK TABLES", "FLUSH LOGS")
        server.execute("OPTIMIZE TABLE shop.tenure_documents, shop.tenure_epoch")
        assert store.read("n/a", 5.0).epoch == epoch


def test_warnings_follow_the_settings(server: Mysql) -> None:
    with TestMysql().opened(server.url) as store:
        for value, warnings in ((2, 1), (1, 0)):
            server.execute(f"SET GLOBAL innodb_flush_log_at_trx_commit = {value}")
            promises = store.refresh(5.0)
            assert promises is not None
            assert len(promises.warnings) == warnings


def test_replica_is_refused(server: Mysql) -> None:
    server.execute("SET GLOBAL read_only = 1")
    try:
        eventually(lambda: "use the URL of the primary" in connection_error(server.url, tenure.Unavailable, 1.0), 30)
    finally:
        server.execute("SET GLOBAL read_only = 0")


def test_certificate_is_verified_with_ssl_ca(server: Mysql, tmp_path: os.PathLike[str]) -> None:
    untrusted = f"{server.url}?ssl-ca={certificates(str(tmp_path))}"
    eventually(lambda: "CERTIFICATE_VERIFY_FAILED" in connection_error(untrusted, tenure.Unavailable, 1.0), 30)
    for options in (f"ssl_ca={server.authority}", "ssl-mode=REQUIRED"):
        with tenure.connect(f"{server.url}?{options}") as coordinator:
            take_and_release(coordinator)


@pytest.mark.parametrize("server", ["mysql"], indirect=True)
def test_unprivileged_account_works_after_setup_sql(server: Mysql) -> None:
    server.execute(
        "CREATE DATABASE locked", f"CREATE USER app IDENTIFIED BY '{PASSWORD}'", "GRANT SELECT ON locked.* TO app"
    )
    url = f"mysql://app:{PASSWORD}@127.0.0.1:{server.port}/locked"
    assert "Access denied" in connection_error(url.replace(PASSWORD, PASSWORD * 2), AuthenticationError)
    assert "CREATE TABLE IF NOT EXISTS tenure_documents" in connection_error(url, tenure.UsageError)
    server.execute("USE locked", *lookup.find(url).store().setup().split(";")[:-1])
    with tenure.connect(url) as coordinator:
        take_and_release(coordinator)


def test_table_of_another_version_is_refused(server: Mysql) -> None:
    server.execute("CREATE DATABASE old", "CREATE TABLE old.tenure_documents (name INT, version INT, value INT)")
    error = connection_error(as_root(server, "old"), tenure.UsageError)
    assert "incompatible version of tenure; keep this data" in error
