"""A Flask extension for jobs, schedules and leader functions."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from tenure.integrations._environment import Settings, checked
from tenure.integrations._threaded import ThreadedApplication
from tenure.runtime.errors import CoordinationError, UsageError
from tenure.runtime.extras import extra

with extra("flask"):
    import click
    from flask import Blueprint, Flask, Response, current_app, request
    from werkzeug.wrappers import Response as BaseResponse

__all__ = ["Tenure"]


class Tenure(ThreadedApplication):
    """Runs a Flask application's background work, which you declare with decorators such as ``job``.

    Your functions run inside an application context, in every process that calls ``start`` and in ``flask tenure
    work``. Configure the connection with ``app.config["TENURE"]``, such as ``{"CONNECT": "redis://db"}``, or with
    the ``TENURE_CONNECT`` environment variable.

    Args:
        app: the Flask application. Omit it if your application factory calls ``init_app``.
    """

    def __init__(self, app: Flask | None = None) -> None:
        super().__init__()
        self._bound_app: Flask | None = None
        if app is not None:
            self.init_app(app)

    def init_app(self, app: Flask) -> None:
        """Bind to ``app`` and register the ``flask tenure`` command. This does not start any jobs."""
        self._disconnect()
        self._bound_app = app
        app.extensions["tenure"] = self

        def command(words: tuple[str, ...]) -> None:
            """Run the application's jobs ('work'), or a tenure command such as 'jobs' or 'web'."""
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
        """Run the jobs inside the web server's worker processes.

        Call this in ``wsgi.py``, so that it does not run when your tests import the application. Nothing is started in
        the master process of gunicorn or uWSGI. On shutdown, a worker waits for the runs that are in progress. Under
        the ``flask`` command, jobs only start with the first request, so ``flask shell`` and ``flask db upgrade`` do
        not start them.

        Raises:
            UsageError: the ``TENURE`` setting is missing or invalid, or ``init_app`` has not been called.
        """
        if os.environ.get("FLASK_RUN_FROM_CLI") != "true":
            self._start_in_each_worker()
            return
        app: Any = self._app
        app.wsgi_app = self._start_on_first_request(app.wsgi_app)

    def dashboard(self, user: Callable[[], object]) -> Blueprint:
        """Return a blueprint that serves the dashboard behind your own authentication.

        Register it with ``app.register_blueprint(jobs.dashboard(user), url_prefix="/tenure")``.

        Args:
            user: called for each request. It returns a ``tenure.web.DashboardUser``, None to deny access with status
                403, or a response such as the redirect from ``login_required``.
        """
        from tenure.web.hosted import HostedDashboard, HostRequest, chunks

        blueprint = Blueprint("tenure", __name__)
        hosted = HostedDashboard(self.coordinator)

        def dashboard(path: str = "") -> BaseResponse:
            if isinstance(found := current_app.ensure_sync(user)(), BaseResponse):
                return found
            body = chunks(request.stream.read, request.get_data)
            host_request = HostRequest(
                request.method, path, request.query_string, request.headers.items(), body, _csrf()
            )
            return Response(*hosted.handle_blocking(host_request, found))

        for rule in ("/", "/<path:path>"):
            blueprint.add_url_rule(rule, view_func=dashboard, methods=["GET", "POST"])
        return blueprint

    @property
    def _app(self) -> Flask:
        if self._bound_app is None:
            raise UsageError("the Tenure extension is not bound to an application", "call init_app(app) first")
        return self._bound_app

    def _settings(self) -> Settings:
        return checked(self._app.config.get("TENURE", {}))

    def _around(self) -> AbstractContextManager[object]:
        context: AbstractContextManager[object] = self._app.app_context()
        return context


def _csrf() -> tuple[str, str] | None:
    """Return the header name and token that Flask-WTF's ``CSRFProtect`` expects, or None if it is not in use."""
    headers = current_app.config.get("WTF_CSRF_HEADERS")
    token = current_app.jinja_env.globals.get("csrf_token")
    return (headers[0], token()) if headers and callable(token) else None
