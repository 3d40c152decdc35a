"""Skip a test if its store is not installed, or fail it if ``.ci/run`` lists the store as required."""

from __future__ import annotations

import importlib
import importlib.util
import os
import shutil
from typing import Any, NoReturn

import pytest


def lacks(store: str, reason: str) -> NoReturn:
    """Skip the test, or fail it if the store is listed in ``REQUIRED_STORES``."""
    if store in os.environ.get("REQUIRED_STORES", "").split():
        pytest.fail(reason)
    pytest.skip(reason, allow_module_level=True)


def program(store: str, name: str) -> str:
    return shutil.which(name, os.F_OK, f"{os.environ['PATH']}:/usr/sbin") or lacks(store, f"{name} is not installed")


def library(store: str, name: str) -> Any:
    return importlib.import_module(name) if importlib.util.find_spec(name) else lacks(store, f"{name} is not installed")


def needs(store: str, client: str, *programs: str) -> None:
    library(store, client)
    for name in programs:
        program(store, name)
