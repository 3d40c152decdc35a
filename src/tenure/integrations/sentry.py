"""Sentry integration: reports failed attempts and the errors that tenure logs, and keeps passwords out of events."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from tenure.observe.jobs import FAILURE_FIELD, JobCall, JobCallResult, JobFailure, JobObserver, add_job_observer
from tenure.runtime import logs
from tenure.runtime.extras import extra
from tenure.runtime.masking import error_text

with extra("sentry"):
    import sentry_sdk
    from sentry_sdk.integrations import Integration
    from sentry_sdk.integrations.logging import EventHandler
    from sentry_sdk.scope import Scope, add_global_event_processor, use_isolation_scope, use_scope

if TYPE_CHECKING:
    from sentry_sdk.types import Event, Hint

__all__ = ["TenureIntegration"]

# This attribute marks a log record for which Sentry has created an event.
_HAS_EVENT: Final = "_tenure_has_sentry_event"


class TenureIntegration(Integration):
    """Reports the exception of each failed attempt to Sentry, and the errors of leaders and supervisors.

    Enable it with ``sentry_sdk.init(integrations=[TenureIntegration()])``. The events of jobs are tagged with
    ``tenure.job``, ``tenure.run_id``, ``tenure.attempt`` and ``tenure.state``, and where applicable with
    ``tenure.step``.
    """

    identifier = "tenure"

    @staticmethod
    def setup_once() -> None:
        add_job_observer(_SentryObserver())
        logs.add_error_observer(_send_logged_error)
        add_global_event_processor(_drop_duplicate)
        add_global_event_processor(_hide_passwords)


def _is_enabled() -> bool:
    """Return whether the integration is active. ``setup_once`` cannot be undone, but a later ``init`` may omit it."""
    return sentry_sdk.get_client().get_integration(TenureIntegration) is not None


def _is_tenure(module: str | None) -> bool:
    return (module or "").partition(".")[0] == "tenure"


def _is_reported(record: logging.LogRecord) -> bool:
    """Return whether the record already has an event, or describes a failure that ``_SentryObserver`` reports."""
    return getattr(record, _HAS_EVENT, False) or getattr(record, FAILURE_FIELD, False)


def _send_logged_error(record: logging.LogRecord) -> None:
    """Send an error unless Sentry's logging integration has done so, which is its default in version 2 but not in 3."""
    if _is_enabled() and not _is_reported(record):
        EventHandler().emit(record)


def _drop_duplicate(event: Event, hint: Hint) -> Event | None:
    """Allow one event for each of tenure's log records, whichever handler creates it."""
    record = hint.get("log_record")
    if record is None or not _is_tenure(record.name) or not _is_enabled():
        return event
    if _is_reported(record):
        return None
    setattr(record, _HAS_EVENT, True)
    return event


def _hide_passwords(event: Event, hint: Hint) -> Event:
    """Remove passwords from the local variables of a traceback that passes through tenure.

    tenure's own variables are left out, because they hold secrets under many names and in many forms. The application's
    variables are needed for debugging, so only their URLs are masked.
    """
    if (record := hint.get("log_record")) and _is_tenure(record.name) and _is_enabled():
        # Otherwise the SDK adds the stack of the thread and its variables, after this function has seen the event.
        event.setdefault("threads", {"values": []})
    exceptions = event.get("exception", {}).get("values", [])
    frames = [frame for each in exceptions for frame in (each.get("stacktrace") or {}).get("frames", [])]
    if not (any(_is_tenure(frame.get("module")) for frame in frames) and _is_enabled()):
        return event
    for frame in frames:
        if _is_tenure(frame.get("module")):
            frame.pop("vars", None)
        elif "vars" in frame:
            frame["vars"] = _with_masked_urls(frame["vars"])
    return event


def _with_masked_urls(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _with_masked_urls(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_with_masked_urls(each) for each in value]
    if isinstance(value, str) and "://" in value:
        return error_text(value, None)
    return value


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
