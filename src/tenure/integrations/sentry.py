"""Sentry integration: reports each failed attempt of a job or schedule, and gives each call its own scope."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from tenure.observe.jobs import FAILURE_FIELD, JobCall, JobCallResult, JobFailure, JobObserver, add_job_observer
from tenure.runtime.extras import extra

with extra("sentry"):
    import sentry_sdk
    from sentry_sdk.integrations import Integration
    from sentry_sdk.scope import Scope, add_global_event_processor, use_isolation_scope, use_scope

if TYPE_CHECKING:
    from sentry_sdk.types import Event, Hint

__all__ = ["TenureIntegration"]


class TenureIntegration(Integration):
    """Reports the exception of each failed attempt to Sentry.

    Enable it with ``sentry_sdk.init(integrations=[TenureIntegration()])``. Events are tagged with ``tenure.job``,
    ``tenure.run_id``, ``tenure.attempt`` and ``tenure.state``, and where applicable with ``tenure.step``.
    """

    identifier = "tenure"

    @staticmethod
    def setup_once() -> None:
        add_job_observer(_SentryObserver())
        add_global_event_processor(_drop_logged_failure)


def _is_enabled() -> bool:
    """Return whether the integration is active. ``setup_once`` cannot be undone, but a later ``init`` may omit it."""
    return sentry_sdk.get_client().get_integration(TenureIntegration) is not None


def _drop_logged_failure(event: Event, hint: Hint) -> Event | None:
    """Drop the event that Sentry's logging integration creates for a failure, because it would be a duplicate."""
    return None if getattr(hint.get("log_record"), FAILURE_FIELD, False) and _is_enabled() else event


class _SentryObserver(JobObserver):
    def __init__(self) -> None:
        # Keep each call's scopes, because its failure is reported later from another thread and needs the call's tags
        # and breadcrumbs.
        self._scopes: WeakKeyDictionary[JobCall, tuple[Scope, Scope]] = WeakKeyDictionary()

    @contextlib.contextmanager
    def around_call(self, call: JobCall) -> Iterator[None]:
        if not _is_enabled():
            yield
        elif call.kind == "step":
            scope = sentry_sdk.get_isolation_scope()
            scope.set_tag("tenure.step", call.step)
            yield
            scope.remove_tag("tenure.step")
        else:
            with _isolated(call) as scope:
                self._scopes[call] = scope, sentry_sdk.get_current_scope()
                yield

    def on_call_ended(self, result: JobCallResult) -> None:
        # Remove the entry explicitly. A breadcrumb can reference the call through its run, and the weak key would then
        # never be collected.
        if result.error is None or result.call.kind == "on_error":
            self._scopes.pop(result.call, None)

    def on_job_failure(self, failure: JobFailure) -> None:
        if not _is_enabled():
            return
        with contextlib.ExitStack() as stack:
            if (scopes := self._scopes.pop(failure.call, None)) is None:
                stack.enter_context(_isolated(failure.call))
            else:
                stack.enter_context(use_isolation_scope(scopes[0].fork()))
                stack.enter_context(use_scope(scopes[1].fork()))
            scope = sentry_sdk.get_isolation_scope()
            _set_tags(scope, step=failure.step, state=failure.state)
            if failure.error.__traceback__ is None:
                # Sentry groups errors without a traceback by message, which would merge the worker crashes of all jobs
                # into one issue.
                scope.fingerprint = ["{{ default }}", failure.call.job]
            sentry_sdk.capture_exception(failure.error)


@contextlib.contextmanager
def _isolated(call: JobCall) -> Iterator[Scope]:
    with sentry_sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        scope.set_new_propagation_context()
        sentry_sdk.get_current_scope().set_transaction_name(call.job, source="task")
        _set_tags(scope, job=call.job, run_id=call.run_id, attempt=call.attempt, step=None)
        yield scope


def _set_tags(scope: Scope, **tags: object) -> None:
    for name, value in tags.items():
        if value is None:
            # Remove the tag, because the scope may have inherited it from an outer job that called ``job.run``.
            scope.remove_tag(f"tenure.{name}")
        else:
            scope.set_tag(f"tenure.{name}", str(value))
