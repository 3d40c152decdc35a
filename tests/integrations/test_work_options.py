"""Tests for the ``--only`` and ``--exclude`` options of ``tenure work``."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.integrations import _threaded
from tests.support import eventually

pytest.importorskip("flask")
import flask

from tenure.integrations.flask import Tenure


@pytest.fixture
def app() -> Any:
    app = flask.Flask("shop")
    app.config["TENURE"] = {"CONNECT": "local"}
    jobs = Tenure(app)
    for name in ("mail", "billing"):
        jobs.job(name)(lambda run: None)
    for name in ("prices", "rates"):
        jobs.leader(name)(lambda stop: stop.wait())
    return app


@pytest.mark.parametrize("options", ["--only mail rates", "--only mail --only rates", "--exclude billing,prices"])
def test_work_runs_only_the_selected_names(app: Any, options: str, monkeypatch: pytest.MonkeyPatch) -> None:
    coordinator = app.extensions["tenure"].coordinator

    def serve(runner: Any) -> None:
        runner.start()
        try:
            eventually(lambda: coordinator.jobs.names() and coordinator.jobs.state("mail").workers, 60)
            eventually(lambda: coordinator.state("rates").leader, 60)
            assert (coordinator.jobs.names(), coordinator.state("prices").leader) == (["mail"], None)
        finally:
            runner.close()

    monkeypatch.setattr(_threaded, "serve", serve)
    result = app.test_cli_runner().invoke(args=f"tenure work {options}", catch_exceptions=False)
    assert result.exit_code == 0
    assert "working on mail, rates\n" in result.output


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--only mial", "no job, schedule or leader named 'mial'"),
        ("--exclude mial", "choose from: mail, billing, prices, rates"),
        ("--only mail --exclude mail", "leave nothing to run"),
        ("mail", "unrecognized arguments: mail"),
    ],
)
def test_work_rejects_invalid_selection(app: Any, options: str, message: str) -> None:
    result = app.test_cli_runner().invoke(args=f"tenure work {options}")
    assert result.exit_code == 1
    assert message in result.output
