"""Runs the example from docs/deployment.md under gunicorn, changing only its paths and port."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.support_cli import environ
from tests.docs.markdown import examples, typed
from tests.support import eventually
from tests.support.nodes import free_ports

FILE = "docs/deployment.md"


@pytest.mark.parametrize("preload", [False, True])
def test_gunicorn_example_runs_schedule_with_increasing_tokens(
    preload: bool, tmp_path_factory: pytest.TempPathFactory
) -> None:
    directory = tmp_path_factory.mktemp("prefork")
    texts = examples(FILE)
    assert set(texts) == {"app", "gunicorn_conf"}
    (port,) = free_ports(1)
    moved = {"/var/lib/shop": str(directory), "7101": str(port)}
    for old, new in moved.items():
        assert old in texts["app"]
        texts["app"] = texts["app"].replace(old, new)
    (directory / "app.py").write_text(texts["app"])
    (directory / "gunicorn.conf.py").write_text(texts["gunicorn_conf"])
    log = directory / "log"
    options = [*(["--preload"] if preload else []), "--bind", f"unix:{directory}/http.sock"]
    with log.open("wb") as output:
        server = subprocess.Popen(
            [sys.executable, "-m", *typed("docs/deployment.md", "gunicorn").split(), *options],
            cwd=directory,
            env=environ({"HOME": str(directory)}),
            stdout=output,
            stderr=output,
        )
    try:
        eventually(lambda: log.read_text().count("under token") >= 3, 60.0, f"three runs\n{_text(log)}")
    finally:
        server.send_signal(signal.SIGTERM)
        status = server.wait(30)
    assert status == 0, _text(log)
    assert "Traceback" not in _text(log), _text(log)
    tokens = [int(token) for token in re.findall(r"under token (\d+)", _text(log))]
    assert tokens == sorted(set(tokens))


def _text(log: Path) -> str:
    return log.read_text(errors="replace")
