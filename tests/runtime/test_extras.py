"""Tests that the error for a missing optional dependency names the extra to install."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.cli.support_cli import environ

USES = {
    "import tenure.web": ("starlette", "web"),
    "import tenure.integrations.apscheduler": ("apscheduler", "apscheduler"),
    "import tenure.integrations.celery": ("celery", "celery"),
    "import tenure.integrations.django": ("django", "django"),
    "import tenure.integrations.flask": ("flask", "flask"),
    "import tenure.integrations.opentelemetry": ("opentelemetry", "opentelemetry"),
    "import tenure.integrations.sentry": ("sentry_sdk", "sentry"),
    "import tenure.integrations.starlette": ("starlette", "starlette"),
    "tenure.observe.metrics.PrometheusMetrics()": ("prometheus_client", "prometheus"),
}


def without(package: str, code: str) -> subprocess.CompletedProcess[str]:
    program = f"import sys, tenure\nsys.modules[{package!r}] = None\n{code}"
    return subprocess.run(
        [sys.executable, "-c", program], env=environ(), capture_output=True, text=True, check=False, timeout=60
    )


@pytest.mark.parametrize("code", USES)
def test_import_error_names_the_extra(code: str) -> None:
    package, extra = USES[code]
    done = without(package, f"try:\n    {code}\nexcept ImportError as error:\n    print(error)")
    assert done.stdout == f"the package {package} is not installed; install it with: pip install 'tenure[{extra}]'\n", (
        done.stderr
    )


@pytest.mark.parametrize("package", ["starlette", "uvicorn"])
def test_web_command_names_the_extra_in_one_line(package: str) -> None:
    done = without(
        package,
        "sys.argv[1:] = ['web', '--connect', 'x:1']\nimport runpy\nrunpy.run_module('tenure', run_name='__main__')",
    )
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert "pip install 'tenure[web]'" in line
