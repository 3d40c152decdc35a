"""The command line, which builds, starts, judges and removes everything."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

from bench.report import ROOT, argument_parser, print_line
from tests.system.platforms import daemon, images, kubelets, procedures, standalone, systemd
from tests.system.platforms.operations import GOOD_ROLLOUTS, OPERATIONS, draw
from tests.system.platforms.procedures import PROCEDURES
from tests.system.platforms.recorder import Recorder
from tests.system.platforms.service import Compose, Kubernetes, Service
from tests.system.platforms.shell import Shell, internal_network
from tests.system.platforms.trial import Trial
from tests.system.year.datacenter import Halted

PLATFORMS = ("statefulset", "deployment", "compose")
FIXED_RUNS = ("standalone", "systemd", "daemon")
OPERATION_LIST = "\n".join(f"  {name:17}{operation.__doc__}" for name, (operation, _) in OPERATIONS.items())
PROCEDURE_LIST = "\n".join(f"  {name:17}{procedure.__doc__}" for name, procedure in PROCEDURES.items())
DESCRIPTION = f"""\
Runs the files in deploy/ with the commands that the docs print, under Compose or on a new cluster of three kubelets.

The guide's service takes orders, slow requests and open streams while it goes through these operations:

{OPERATION_LIST}

After each one, all replicas must reach the same group, all work must be running, and a new order must ship. The exit
status is 0 if, in addition, no lease had two holders, tokens rose, every accepted order shipped, no good rollout
logged a warning, and `tenure health` ends without a problem. Pauses, failed requests and warnings about a stalled
process depend on the machine's load, and are only reported.

`standalone` instead runs the standalone nodes with their restore, and the Kubernetes Lease backend from inside pods.
`systemd` runs three nodes and their workers as systemd units, and stops, kills and reboots them. It then
does the same with the unit of docs/commands.md. `daemon` takes that page's container through a rollout and a crash.

`plain` installs the guide's service on three machines with systemd, and follows all of these procedures, or the named
ones. It restarts the services after each. No accepted order may be lost or charged twice, and the runbook's "It is
over when" must fail until the last step is done.

{PROCEDURE_LIST}
"""
EPILOG = """\
Requires a Docker engine on this Linux machine, the tools of `.ci/install-tools DIRECTORY docker`, and the dependency
groups `test` and `integrations`. The containers use a new internal network. Only the images stay, and they replace any
that are named tenure:0.1.0, shop:1.0, shop:1.1 or consumer:1.0.

    python -m tests.system.platforms statefulset --seed 7                30 random operations
    python -m tests.system.platforms deployment drain crash --keep logs  two operations, and keep the logs
"""


def missing_requirement() -> str | None:
    """Return the reason why this machine cannot run the platforms, if there is one."""
    for program in ("docker", "openssl", *kubelets.PROGRAMS):
        if shutil.which(program) is None:
            return f"{program} is not on the PATH: see `.ci/install-tools DIRECTORY docker`"
    for command in ("docker version", "docker compose version", "docker buildx version"):
        if subprocess.run(command.split(), capture_output=True, check=False).returncode:
            return f"`{command}` fails: start the Docker engine, and see `.ci/install-tools DIRECTORY docker`"
    return None


def parse() -> argparse.Namespace:
    parser = argument_parser("tests.system.platforms", DESCRIPTION, EPILOG)
    add = parser.add_argument
    add("platform", choices=(*PLATFORMS, *FIXED_RUNS, "plain"))
    add("operations", nargs="*", metavar="OPERATION", help="perform these instead of random ones")
    add("--seed", type=int, default=1, metavar="N", help="fixes the operations, but not their timing (default 1)")
    add("--count", type=int, default=30, metavar="N", help="the number of random operations (default 30)")
    add("--recover", action="store_true", help="add a recovery halfway, which is never drawn at random")
    add("--dns-ttl", type=int, default=5, metavar="S", help="how long CoreDNS caches an answer (default 5)")
    add("--checkout", type=Path, default=ROOT, metavar="DIR", help="take tenure and deploy/ from another checkout")
    add("--keep", type=Path, metavar="DIR", help="a new directory for the logs")
    options = parser.parse_args()
    if options.platform in FIXED_RUNS and (options.operations or options.recover):
        parser.error(f"{options.platform} takes no operations")
    known = [name for name in OPERATIONS if (options.platform, name) != ("compose", "drain")]
    if options.platform == "plain":
        if options.recover:
            parser.error("plain does not take --recover: name the procedure lose-two instead")
        known = list(PROCEDURES)
        options.operations = options.operations or known
    if unknown := set(options.operations) - set(known):
        parser.error(f"{options.platform} has no operation {min(unknown)!r}: choose from {', '.join(known)}")
    if options.keep and (options.keep / "ledger").exists():
        parser.error(f"{options.keep} has the logs of another run: choose a new directory")
    options.operations = options.operations or draw(Random(options.seed), known, options.count)
    if options.recover:
        options.operations.insert(len(options.operations) // 2, "recover")
    return options


def announce(text: str) -> None:
    print_line(f"{time.strftime('%X')} {text}")


def operate(trial: Trial, names: list[str], seed: int) -> list[str]:
    """Return the violations."""
    random = Random(seed)
    try:
        announce("deploying the service")
        trial.service.install()
        with trial.customers.active():
            trial.begin()
            for number, name in enumerate(names, 1):
                announce(f"[{number}/{len(names)}] {name}, with {trial.service.wanted} replicas")
                operation, _ = OPERATIONS[name]
                with trial.measuring(name, may_warn=name not in GOOD_ROLLOUTS):
                    operation(trial, random)
                    trial.settle()
        trial.finish()
    except Halted as error:
        trial.service.shell.succeeds(trial.service.adapt("kubectl exec statefulset/shop -- tenure doctor"))
        return [str(error), *trial.report()]
    return trial.report()


def run(options: argparse.Namespace, stack: ExitStack) -> list[str]:
    """Return the violations. Closing the stack removes everything."""
    scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    logs = options.keep or scratch
    logs.mkdir(parents=True, exist_ok=True)
    shell = Shell(scratch, logs / "commands.log")
    network = f"tenure-test-{os.getpid()}"
    announce("building the images, which takes some minutes the first time")
    images.copy_checkout(options.checkout, scratch)
    if options.platform == "systemd":
        images.build_systemd(shell)
        stack.enter_context(internal_network(shell, network))
        systemd.units(shell, network)
        systemd.daemon_unit(shell, network)
        return []
    if options.platform == "plain":
        images.build_plain_machine(shell)
        subnet = stack.enter_context(internal_network(shell, network))
        procedures.follow(shell, network, subnet, options.operations, announce)
        return []

    special = {"standalone": (images.NODE, images.LEASE_CLIENT), "daemon": (images.NODE, images.DAEMON)}
    needed = special.get(options.platform, images.RELEASES)
    image_ids = images.build(shell, needed, save=options.platform != "compose")
    subnet = stack.enter_context(internal_network(shell, network))
    recorder = Recorder(logs)
    stack.enter_context(recorder.listening(f"{subnet}.0.1"))
    service: Service
    if options.platform == "compose":
        service = stack.enter_context(closing(Compose(shell.inside("my-shop"), network, image_ids)))
    else:
        announce("starting Kubernetes")
        machines = stack.enter_context(kubelets.cluster(shell, network, subnet, options.dns_ttl))
        if options.platform == "standalone":
            standalone.leases_from_pods(shell)
            standalone.nodes_under_compose(shell, network)
            standalone.nodes_on_kubernetes(shell)
            return []
        if options.platform == "daemon":
            daemon.on_kubernetes(shell, f"{subnet}.0.1", machines)
            return []
        service = Kubernetes(shell.inside("my-shop"), options.platform, machines)
    return operate(Trial(service, recorder), options.operations, options.seed)


def main() -> int:
    options = parse()
    if reason := missing_requirement():
        raise SystemExit(reason)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        try:
            violations = run(options, stack)
        except Halted as error:
            violations = [str(error)]
        except KeyboardInterrupt:
            violations = ["the run was interrupted"]
        announce("removing the containers")
    print_line("\n  ".join(["FAILED", *violations]) if violations else "PASSED")
    return int(bool(violations))


if __name__ == "__main__":
    sys.exit(main())
