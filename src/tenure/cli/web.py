"""``tenure web``: serve the dashboard."""

from __future__ import annotations

import argparse
from typing import Final

from tenure._options import Parser, open_coordinator
from tenure._settings.names import CLIENT, log_level
from tenure._settings.option import Option
from tenure._settings.parsers import name_list
from tenure.cli.output import BackgroundWriter
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError
from tenure.runtime.unexpanded import variable_text
from tenure.web.access import checked_password
from tenure.web.application import app
from tenure.web.server import serve

DESCRIPTION = """
Serve a dashboard that shows the current problems, who leads each election, whether your jobs ran,
and who holds each lease. With an admin password, you can also ask leaders to step down, pause and
retry jobs, resolve in-doubt steps, revoke leases and transfer Raft leadership. The same server
provides /metrics, /healthz, /readyz and a JSON API under /api/.

Set the passwords of the users 'viewer' and 'admin' in TENURE_VIEWER_PASSWORD and
TENURE_ADMIN_PASSWORD. Each needs at least 16 bytes.
"""
EXAMPLE = """
examples:
  TENURE_ADMIN_PASSWORD=… {prog} web --connect 127.0.0.1:7101,127.0.0.1:7102
  {prog} web --connect 127.0.0.1:7101 --insecure  # read-only access without a password
"""
DEFAULT_ADDRESS: Final = Address("127.0.0.1", 8101)


def declare(parser: Parser) -> None:
    parser.add_options(
        (
            *(option for option in CLIENT if option.flag != "--log-level"),
            # Commands and wrong passwords are logged as warnings.
            log_level("warning"),
            Option(
                "--listen",
                "address to serve the dashboard on",
                Address.parse,
                DEFAULT_ADDRESS,
                metavar="HOST:PORT",
                named="TENURE_WEB_LISTEN",
            ),
            Option("--insecure", "allow read-only access without a password", named="TENURE_WEB_INSECURE"),
            Option(
                "--metrics-names",
                "comma-separated lease names whose holders are exported in /metrics",
                name_list,
                (),
                metavar="LIST",
            ),
        )
    )


def _password(args: argparse.Namespace, variable: str) -> str | None:
    return checked_password(variable_text(variable, args.environ), variable)


def execute(args: argparse.Namespace) -> int:
    # Passwords have no options, because every user of the machine can read a command line.
    viewer_password = _password(args, "TENURE_VIEWER_PASSWORD")
    admin_password = _password(args, "TENURE_ADMIN_PASSWORD")
    if not (viewer_password or admin_password or args.insecure):
        hint = "set TENURE_VIEWER_PASSWORD or TENURE_ADMIN_PASSWORD, or pass --insecure for read-only access"
        raise UsageError("the dashboard needs a password", hint)
    with open_coordinator(args, admin=bool(admin_password)) as coordinator:
        page = app(
            coordinator,
            viewer_password=viewer_password,
            admin_password=admin_password,
            insecure=args.insecure,
            metrics_names=args.metrics_names,
        )
        BackgroundWriter("stdout").write(f"tenure: the dashboard is at http://{args.listen}\n")
        serve(page, args.listen, args.log_level)
    return 0
