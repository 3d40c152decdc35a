"""Connects as the command line does: from ``TENURE_CONNECT``, ``TENURE_SECRET_FILE`` and the other variables of its options."""

from __future__ import annotations

import os
from collections.abc import Mapping

import tenure
from tenure.cli.options import CLIENT, CONNECT, Parser, read_tls
from tenure.core.coordinator import Coordinator
from tenure.core.errors import UsageError


def connect_as_configured(settings: Mapping[str, str | None]) -> Coordinator:
    """A coordinator by the settings of an application, and by the environment where these say nothing. It waits for no node.

    Args:
        settings: variables of the command line and their values, such as ``{"TENURE_CONNECT": "127.0.0.1:7101"}``.

    Raises:
        UsageError: an address is missing, or a value is bad.
    """
    parser = Parser(prog="tenure")
    parser.add_options(CLIENT)
    variables = {**os.environ, **{name: value for name, value in settings.items() if value}}
    if not variables.get(CONNECT.variable):
        raise UsageError(f"{CONNECT.variable} is not set", f"set it, or the setting of your application, to {CONNECT.metavar} or a URL")
    options = parser.finish(parser.parse_args([]), variables)
    return tenure.connect(options.connect, timeout=options.timeout, secret=options.secret_file, tls=read_tls(options), wait=False)
