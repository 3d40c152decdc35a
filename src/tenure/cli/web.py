"""``tenure web``: serve the dashboard."""

from __future__ import annotations

import argparse
from typing import Final

from tenure._options import CLIENT, Option, Parser, name_list, open_coordinator
from tenure.cli.output import BackgroundWriter
from tenure.runtime.address import Address
from tenure.web.application import app
from tenure.web.server import serve

DESCRIPTION = """
Serve a dashboard that shows the current problems, who leads each election, whether your jobs ran,
and who holds each lease. With an admin password, you can also ask leaders to step down, pause and
retry jobs, resolve in-doubt steps, revoke leases and transfer Raft leadership. The same server
provides /metrics, /healthz, /readyz and a JSON API under /api/.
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
            *CLIENT,
            Option(
                "--listen",
                "address to serve the dashboard on",
                Address.parse,
                DEFAULT_ADDRESS,
                metavar="HOST:PORT",
                named="TENURE_WEB_LISTEN",
            ),
            Option(
                "--viewer-password",
                "password of the read-only user 'viewer'; the environment variable is safer",
                str,
                metavar="TEXT",
            ),
            Option(
                "--admin-password",
                "password of the user 'admin', who can make changes; the environment variable is safer",
                str,
                metavar="TEXT",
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


def execute(args: argparse.Namespace) -> int:
    with open_coordinator(args, admin=bool(args.admin_password)) as coordinator:
        page = app(
            coordinator,
            viewer_password=args.viewer_password,
            admin_password=args.admin_password,
            insecure=args.insecure,
            metrics_names=args.metrics_names,
        )
        BackgroundWriter("stdout").write(f"tenure: the dashboard is at http://{args.listen}\n")
        serve(page, args.listen, args.log_level)
    return 0
