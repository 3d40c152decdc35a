"""Run the examples in docs/jobs/transactions.md."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tenure.core.postgresql import CREATE_STEPS
from tests.cli.support_cli import environ
from tests.docs.markdown import examples
from tests.support.nodes import free_ports
from tests.support.postgres import running_postgres
from tests.support.project_files import read

EXAMPLES = examples("docs/jobs/transactions.md")
DJANGO = """
import django
from django.conf import settings
from django.core.management import call_command

settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "tenure.integrations.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
    TENURE={"CONNECT": "local"},
)
django.setup()
call_command("migrate", verbosity=0)
EXAMPLE
from tenure.testing import JobDriver

with JobDriver(onboard) as driver:
    sign_up("ada")
    driver.advance(0)
print(User.objects.get().groups.get().name)
"""


def output_of(program: str, folder: Path, **variables: str) -> str:
    command = [sys.executable, "-c", program]
    ended = subprocess.run(command, cwd=folder, env=environ(variables), capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    (port,) = free_ports(1)
    with running_postgres(port):
        yield f"postgresql://shop@127.0.0.1:{port}/postgres"


def test_every_example_is_run_here() -> None:
    assert set(EXAMPLES) == {"step", "submit", "sqlalchemy", "django"}


def test_page_shows_the_table_that_tenure_creates() -> None:
    assert CREATE_STEPS.format(table="tenure_steps") in read("docs/jobs/transactions.md")


def test_step_example(tmp_path: Path) -> None:
    assert output_of(EXAMPLES["step"], tmp_path) == "credit 1\ndone\n"


@pytest.mark.parametrize(("name", "printed"), [("submit", "confirming order 2\n"), ("sqlalchemy", "invoice 17\n")])
def test_example_on_postgresql(tmp_path: Path, url: str, name: str, printed: str) -> None:
    pytest.importorskip("sqlalchemy")
    pytest.importorskip("asyncpg")
    assert output_of(EXAMPLES[name], tmp_path, DATABASE_URL=url) == printed


def test_django_example(tmp_path: Path) -> None:
    pytest.importorskip("django")
    assert output_of(DJANGO.replace("EXAMPLE", EXAMPLES["django"]), tmp_path) == "team-1\n"
