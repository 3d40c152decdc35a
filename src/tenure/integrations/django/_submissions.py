"""Reads and writes the table ``tenure_submission``. See ``tenure.jobs.transactions.deferred``."""

from __future__ import annotations

import contextlib
import functools
import secrets
import time
from collections.abc import Sequence
from typing import Any, Final

from django.apps import apps
from django.db import DatabaseError, ProgrammingError, connections, router, transaction

from tenure.core.backend import Backend
from tenure.integrations._environment import group_address
from tenure.integrations.django._settings import in_tests, project_settings
from tenure.jobs.storage import keys
from tenure.jobs.transactions.databases import error_codes
from tenure.runtime import logs
from tenure.runtime.threads import DaemonThread

logger = logs.Logger(__name__)

APP: Final = "tenure.integrations.django"
ROWS_PER_STATEMENT: Final = 100
# PostgreSQL's and MySQL's codes for a read-only server or transaction.
READ_ONLY: Final = frozenset(("25006", 1290, 1792, 1836))
_MYSQL_NO_PRIVILEGE: Final = 1142


def model() -> Any:
    """Return the model, which cannot be imported before Django has loaded the apps."""
    return apps.get_model("tenure", "Submission")


def age_s(id: str) -> float:
    return time.time() - int(id[:16], 16) / 1e9


@functools.cache
def is_routed_to(alias: str) -> bool:
    """Return whether the project's routers put the table in this database, so that workers read it.

    They are asked on a new thread, as a worker would, because their answer may depend on the current request's tenant.
    """
    answers: list[bool] = []
    thread = DaemonThread("tenure routers", _ask_routers, alias, answers)
    thread.start()
    thread.join()
    return all(answers)


def _ask_routers(alias: str, answers: list[bool]) -> None:
    with contextlib.suppress(Exception):
        answers.append(router.allow_migrate_model(alias, model()))
    connections.close_all()


def _warn_not_saved(alias: str, job: str, error: object) -> None:
    hint = f"run 'manage.py migrate tenure --database {alias}', or an outage or a crash can lose a run"
    logger.warning_once("job.submission_not_saved name=%s error=%s hint=%s", job, error, hint)


def _is_unusable(error: DatabaseError) -> bool:
    """Return whether the error means that the table is missing, or that this connection may not write to it."""
    return isinstance(error, ProgrammingError) or bool(error_codes(error) & {*READ_ONLY, _MYSQL_NO_PRIVILEGE})


class Submissions:
    """Implements ``SubmissionTable``."""

    def address_of(self, backend: Backend) -> str:
        # A backend in memory has no outages, and ends with its process.
        if in_tests() or not apps.is_installed(APP) or backend.promises.store in ("local", "memory"):
            return ""
        return keys.address_name(backend.address or group_address(project_settings()))

    def insert(self, alias: str, backend: str, job: str, texts: Sequence[str], *, is_writable: bool) -> list[str]:
        if not is_routed_to(alias):
            _warn_not_saved(alias, job, "a router's allow_migrate keeps the app tenure out of this database")
            return []
        submission = model()
        now = time.time_ns()
        rows = [
            submission(id=f"{now + index:016x}{secrets.token_hex(8)}", backend=backend, job=job, run=text)
            for index, text in enumerate(texts)
        ]
        try:
            # The savepoint keeps the application's transaction usable if the table is missing or read-only.
            with transaction.atomic(using=alias, savepoint=not is_writable):
                submission.objects.using(alias).bulk_create(rows, ROWS_PER_STATEMENT)
        except DatabaseError as error:
            if connections[alias].needs_rollback or not _is_unusable(error):
                raise
            _warn_not_saved(alias, job, error)
            return []
        return [row.id for row in rows]

    def delete(self, alias: str, ids: Sequence[str]) -> None:
        for start in range(0, len(ids), ROWS_PER_STATEMENT):
            # ``delete`` would send signals, whose receivers may submit runs in turn.
            model().objects.filter(id__in=ids[start : start + ROWS_PER_STATEMENT])._raw_delete(alias)

    def disconnect(self) -> None:
        connections.close_all()


table: Final = Submissions()
