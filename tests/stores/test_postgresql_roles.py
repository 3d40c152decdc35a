"""What tenure creates in PostgreSQL outlives a temporary role, such as those that Vault issues."""

from __future__ import annotations

import os
from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tests.stores.support_accounts import check_leases_and_jobs, postgresql_account, printed_setup
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_servers import running
from tests.support.required import library

psycopg = library("postgresql", "psycopg")
server = running(DurablePostgres)
pytestmark = pytest.mark.shows("V15")

EXPIRING = "VALID UNTIL '2999-01-01'"
OWNERS = """SELECT nspowner::regrole::text FROM pg_namespace WHERE nspname = 'tenure'
    UNION SELECT relowner::regrole::text FROM pg_class WHERE relnamespace = to_regnamespace('tenure')
    UNION SELECT proowner::regrole::text FROM pg_proc WHERE pronamespace = to_regnamespace('tenure')"""


class Shop:
    """A new database, and a group role that has no privileges yet. Both are called ``name``."""

    def __init__(self, server: DurablePostgres) -> None:
        self.server = server
        self.url = server.new_database()
        self.name = self.url.rpartition("/")[2]
        self.run(f"CREATE ROLE {self.name}")

    def run(self, sql: str) -> Any:
        return self.server.run(self.url, sql.replace("{shop}", self.name))

    def login(self, options: str) -> tuple[str, str]:
        """Create a role, and return its name and its URL."""
        role = f"v_{os.urandom(4).hex()}"
        self.run(f"CREATE ROLE {role} LOGIN {options}")
        return role, self.url.replace("//shop@", f"//{role}@")


@pytest.fixture
def shop(server: DurablePostgres) -> Shop:
    return Shop(server)


def credit(url: str, id: str) -> list[str]:
    """Execute a run with a transactional step, submit another, and return the ids of the open runs."""
    with tenure.connect(url, timeout=30) as coordinator, psycopg.connect(url) as connection:

        @tenure.job(coordinator, "credit")
        def job(run: Run) -> None:
            run.step("credit", lambda key: None, connection=connection)

        assert job.run(f"{id}-done").state == "done"
        assert connection.execute("SELECT current_user = session_user").fetchall() == [(True,)]
        job.submit(id)
        return sorted(each.id for each in coordinator.jobs.runs("credit"))


@pytest.mark.parametrize("options", ["", EXPIRING])
def test_printed_account_suffices(server: DurablePostgres, options: str) -> None:
    url = postgresql_account(server)
    server.execute(f"ALTER ROLE {url.rpartition('/')[2]} LOGIN {options}")
    check_leases_and_jobs(url)
    assert credit(url, "first") == ["first"]


@pytest.mark.parametrize(
    ("privilege", "options"),
    [
        ("ALTER DATABASE {shop} OWNER TO {shop}", f"{EXPIRING} IN ROLE {{shop}}"),
        ("ALTER DATABASE {shop} OWNER TO {shop}", f"{EXPIRING} SUPERUSER"),
        ("GRANT CREATE ON DATABASE {shop} TO {shop}", "IN ROLE {shop}"),
        ("CREATE SCHEMA tenure AUTHORIZATION {shop}", f"{EXPIRING} IN ROLE {{shop}}"),
    ],
)
def test_runs_outlive_the_role_that_created_the_tables(shop: Shop, privilege: str, options: str) -> None:
    shop.run(privilege)
    first, url = shop.login(options)
    credit(url, "first")
    assert shop.run(OWNERS) == [(shop.name,)]
    shop.run(f"DROP OWNED BY {first} CASCADE; DROP ROLE {first}")
    assert credit(shop.login(options)[1], "second") == ["first", "second"]


def test_printed_setup_outlives_a_temporary_administrator(shop: Shop) -> None:
    shop.run("ALTER DATABASE {shop} OWNER TO {shop}")
    _, url = shop.login(f"{EXPIRING} IN ROLE {{shop}}")
    shop.server.run(url, printed_setup(url))
    assert shop.run(OWNERS) == [(shop.name,)]


def test_expiring_role_without_a_permanent_group_is_told_what_to_run(shop: Shop) -> None:
    role, url = shop.login(EXPIRING)
    shop.run(f"GRANT CREATE ON DATABASE {{shop}} TO {role}")
    with pytest.raises(tenure.UsageError, match=r"expires.*CREATE SCHEMA tenure AUTHORIZATION"):
        tenure.connect(url)
    assert shop.run(OWNERS) == []
    # Only the password of this role expires.
    shop.run(f"CREATE SCHEMA tenure AUTHORIZATION {role}")
    assert credit(url, "first") == ["first"]


@pytest.mark.parametrize(
    ("options", "privilege"),
    [
        ("SUPERUSER", "ALTER DATABASE {shop} OWNER TO {shop}"),
        ("VALID UNTIL 'infinity' IN ROLE {shop}", "GRANT CREATE ON DATABASE {shop} TO {shop}, {role}"),
        ("IN ROLE {shop}", "GRANT CREATE ON DATABASE {shop} TO PUBLIC"),
        ("IN ROLE {shop}", "ALTER DATABASE {shop} OWNER TO {shop}; GRANT CREATE ON DATABASE {shop} TO {role}"),
        (EXPIRING, "ALTER DATABASE {shop} OWNER TO {role}"),
    ],
)
def test_permanent_role_with_a_privilege_of_its_own_owns_the_tables(shop: Shop, options: str, privilege: str) -> None:
    role, url = shop.login(options)
    shop.run(privilege.replace("{role}", role))
    credit(url, "first")
    assert shop.run(OWNERS) == [(role,)]


def test_member_that_may_not_set_the_role_owns_the_tables(shop: Shop) -> None:
    role, url = shop.login("")
    shop.run("ALTER DATABASE {shop} OWNER TO {shop}")
    if int(shop.run("SHOW server_version_num")[0][0]) < 160000:
        pytest.skip("before PostgreSQL 16, every member may set the role")
    shop.run(f"GRANT {{shop}} TO {role} WITH INHERIT TRUE, SET FALSE")
    credit(url, "first")
    assert shop.run(OWNERS) == [(role,)]


def test_owner_of_the_other_tables_recreates_a_dropped_one(shop: Shop) -> None:
    role, url = shop.login("IN ROLE {shop}")
    shop.run(f"CREATE SCHEMA tenure AUTHORIZATION {role}")
    credit(url, "first")
    shop.run("ALTER SCHEMA tenure OWNER TO {shop}; DROP TABLE tenure.tenure_documents CASCADE")
    with tenure.connect(url, timeout=30):
        assert shop.run("SELECT tableowner FROM pg_tables WHERE tablename = 'tenure_documents'") == [(role,)]


def test_table_of_steps_belongs_to_the_group_that_owns_the_other_tables(shop: Shop) -> None:
    shop.run("CREATE SCHEMA tenure AUTHORIZATION {shop}")
    role, url = shop.login("IN ROLE {shop}")
    tenure.connect(url, timeout=30).close()
    shop.run(f"GRANT USAGE, CREATE ON SCHEMA tenure TO {role}")
    credit(url, "first")
    assert shop.run(OWNERS) == [(shop.name,)]
