"""Flask: jobs, schedules and leaders in an extension."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from tenure.core.errors import CoordinationError, UsageError
from tenure.core.runtime.extras import extra
from tenure.integrations._environment import Settings, checked
from tenure.integrations._threaded import ThreadedApplication

with extra("flask"):
    import click
    from flask import Blueprint, Flask, Response, current_app, request
    from werkzeug.wrappers import Response as BaseResponse

__all__ = ["Tenure"]


class Tenure(ThreadedApplication):
    """The background work of a Flask application. Declare it with ``job``, ``scheduled`` and ``leader``.

    Your functions run in an application context. They run where you call ``start``, and in ``flask tenure work``.
    ``app.config["TENURE"]`` says where to connect, such as ``{"CONNECT": "redis://cache"}``. Without it, ``TENURE_CONNECT`` counts.

    Args:
        app: None if your factory calls ``init_app``.
    """

    def __init__(self, app: Flask | None = None) -> None:
        super().__init__()
        self._given: Flask | None = None
        if app is not None:
            self.init_app(app)

    def init_app(self, app: Flask) -> None:
        """Bind to ``app`` and register the command ``flask tenure``. This starts nothing."""
        self._disconnect()
        self._given = app
        app.extensions["tenure"] = self

        def command(words: tuple[str, ...]) -> None:
            """Do the background work (work), or run a command of tenure (jobs, web, …)."""
            try:
                status = self._command(words, "flask tenure")
            except CoordinationError as error:
                raise click.ClickException(str(error)) from error
            raise SystemExit(status)

        app.cli.add_command(
            click.Command(
                "tenure",
                callback=command,
                help=command.__doc__,
                params=[click.Argument(["words"], nargs=-1, type=click.UNPROCESSED)],
                add_help_option=False,
                context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
            )
        )

    def start(self) -> None:
        """Do the work in this web server's workers. Call it in ``wsgi.py``, which your tests do not import.

        The master process of gunicorn or uWSGI starts nothing. A worker that exits waits for the functions that run.
        Under the ``flask`` command, the work starts with the first request. So ``flask shell`` and ``flask db upgrade`` never start it.

        Raises:
            UsageError: a bad or missing setting, or there is no application yet.
        """
        if os.environ.get("FLASK_RUN_FROM_CLI") != "true":
            self._start_in_each_worker()
            return
        app: Any = self._app
        app.wsgi_app = self._starting_at_first_request(app.wsgi_app)

    def dashboard(self, user: Callable[[], object]) -> Blueprint:
        """The dashboard behind your own authentication: ``app.register_blueprint(jobs.dashboard(user), url_prefix="/tenure")``.

        Args:
            user: called for each request. It returns a ``tenure.web.DashboardUser``, None to refuse with status 403, or a response
                such as the redirect of ``login_required``.
        """
        from tenure.web.hosted import HostedDashboard, HostRequest

        blueprint, hosted = Blueprint("tenure", __name__), HostedDashboard(self.coordinator)

        def dashboard(path: str = "") -> BaseResponse:
            if isinstance(found := current_app.ensure_sync(user)(), BaseResponse):
                return found
            asked = HostRequest(
                request.method, path, request.query_string, request.headers.items(), request.get_data(), _csrf()
            )
            return Response(*hosted.answer_blocking(asked, found))

        for rule in ("/", "/<path:path>"):
            blueprint.add_url_rule(rule, view_func=dashboard, methods=["GET", "POST"])
        return blueprint

    @property
    def _app(self) -> Flask:
        if self._given is None:
            raise UsageError("this Tenure has no application yet", "call init_app(app) first")
        return self._given

    def _settings(self) -> Settings:
        return checked(self._app.config.get("TENURE", {}))

    def _around(self) -> AbstractContextManager[object]:
        context: AbstractContextManager[object] = self._app.app_context()
        return context


def _csrf() -> tuple[str, str] | None:
    """The header and the token that Flask-WTF's ``CSRFProtect`` expects, if the application uses it."""
    headers, token = current_app.config.get("WTF_CSRF_HEADERS"), current_app.jinja_env.globals.get("csrf_token")
    return (headers[0], token()) if headers and callable(token) else None
