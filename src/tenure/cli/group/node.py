"""``node``: run one node of a raft group until TERM or INT."""

from __future__ import annotations

import argparse
import asyncio
import signal
from typing import TYPE_CHECKING

from tenure.cli.options import (
    LOG_FORMAT,
    SECRET_FILE,
    TLS,
    Option,
    Parser,
    address,
    addresses,
    log_level,
    name_list,
    read_tls,
    seconds,
)
from tenure.cli.output import BackgroundWriter
from tenure.core.errors import UsageError

if TYPE_CHECKING:
    from tenure.cluster.node import NodeConfig

# For its files, and its connections to other nodes.
OWN_DESCRIPTORS = 256

DESCRIPTION = """
Run one node of a raft group. Start one for each address in --peers, usually three. The group forms when all of them run for the first time.
From then on a majority is enough. TERM or INT stops the node cleanly.

If other machines can reach a node, it needs --secret-file or the three --tls-... options, and so does every client. A secret protects only
the handshake. TLS protects all that is sent.
"""
EXAMPLE = """
example, each line in a terminal of its own:
  {prog} node --listen 127.0.0.1:7101 --peers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  {prog} node --listen 127.0.0.1:7102 --peers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  {prog} node --listen 127.0.0.1:7103 --peers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
"""

OPTIONS = (
    Option("--listen", "address to listen on, for nodes and clients", address, required=True, metavar="HOST:PORT"),
    Option(
        "--peers", "addresses of all nodes, separated by commas; the same list for each", addresses, (), metavar="LIST"
    ),
    Option("--single", "be a raft group of one: nothing takes over when this node dies"),
    Option(
        "--advertise",
        "address under which the other nodes reach this one, if that is not --listen",
        address,
        metavar="HOST:PORT",
    ),
    Option("--data-dir", "directory of the journal [./tenure-data/ADDRESS]", str, metavar="DIR"),
    Option("--ephemeral", "keep nothing on disk; after each start the node copies everything from the others"),
    Option(
        "--durability",
        "what the journal survives: power cuts (fsync), or only killed processes (process)",
        str,
        "fsync",
        choices=("fsync", "process"),
    ),
    SECRET_FILE,
    *TLS,
    Option("--insecure", "let other machines connect without a secret or TLS"),
    Option(
        "--election-timeout",
        "seconds without a raft leader, at random up to twice as many, before this node asks for votes",
        seconds(0.05, 60),
        0.3,
        metavar="S",
    ),
    Option(
        "--metrics",
        "serve /metrics for Prometheus, and /ready for probes, on this address",
        address,
        metavar="HOST:PORT",
    ),
    Option("--metrics-names", "names that the metrics may show, separated by commas", name_list, (), metavar="LIST"),
    LOG_FORMAT,
    log_level("info"),
)


def declare(parser: Parser) -> None:
    parser.add_options(OPTIONS)


def read_config(args: argparse.Namespace) -> NodeConfig:
    """Return the configuration that the options describe. Raises UsageError if they contradict each other."""
    from tenure.cluster.net.secrets import NO_SECRETS
    from tenure.cluster.node import NodeConfig
    from tenure.cluster.protocol.limits import HEARTBEAT_S

    if args.ephemeral and args.data_dir:
        raise UsageError("--ephemeral and --data-dir exclude each other", "an ephemeral node keeps nothing on disk")
    return NodeConfig(
        listen=args.listen,
        peers=args.peers,
        advertise=args.advertise,
        data_dir=args.data_dir,
        ephemeral=args.ephemeral,
        durability=args.durability,
        single=args.single,
        secrets=args.secret_file or NO_SECRETS,
        tls=read_tls(args),
        insecure=args.insecure,
        election_min_s=args.election_timeout,
        election_max_s=2 * args.election_timeout,
        # Followers must hear several heartbeats before one of them asks for votes.
        metrics=args.metrics,
        metrics_names=args.metrics_names,
        heartbeat_s=min(HEARTBEAT_S, args.election_timeout / 4),
    )


def execute(args: argparse.Namespace) -> int:
    from tenure.cluster.platform.sockets import allow_descriptors
    from tenure.cluster.protocol.limits import CONNECTIONS_MAX, UNAUTHENTICATED_MAX
    from tenure.core.runtime.env import new_loop

    config = read_config(args)
    allow_descriptors(CONNECTIONS_MAX + UNAUTHENTICATED_MAX + OWN_DESCRIPTORS)
    loop = new_loop()
    try:
        loop.run_until_complete(_serve(loop, config))
    finally:
        loop.close()
    return 0


async def _serve(loop: asyncio.AbstractEventLoop, config: NodeConfig) -> None:
    from tenure.cluster.embedded import run_node

    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)

    def ready() -> None:
        # A full disk or a reader that has stopped must not keep the node from serving.
        BackgroundWriter("stdout").write(f"tenure: node {config.listen} serves\n")

    try:
        await run_node(config, stop, ready)
    finally:
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)
