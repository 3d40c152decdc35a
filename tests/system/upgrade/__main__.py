"""Install the earlier release, and run the trial on each backend."""

from __future__ import annotations

import argparse
import secrets
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

from bench.report import argument_parser, print_line
from tests.support.nodes import free_ports
from tests.support.postgres import running_postgres
from tests.support.released import RELEASED, has_revision
from tests.system.upgrade.releases import CannotInstall, Release, earlier_release, this_release
from tests.system.upgrade.shop import REPLICAS
from tests.system.upgrade.trial import Backend, Failure, Trial

DESCRIPTION: Final = """\
Checks that an earlier release ("old") and the tenure that this Python imports ("new") can run side by side.

Three replicas run a ranked leader, a supervisor, a lock, a schedule, and jobs with steps. They start on the old
release, are upgraded one at a time, and are rolled back one at a time. Finally, all are killed, and the new release
starts on their data. This runs on a managed Raft group with a secret, and then on PostgreSQL. With
--only sqlite, the replicas share one SQLite file instead.

The run fails if:
  - a lease has two holders, a token does not increase, or a step or a scheduled run is repeated;
  - any work stops after a replacement, a replica exits, or an order is never shipped;
  - one release cannot finish a run that the other began, or the new one cannot read a backup of the old one;
  - the health check of either release misses a failing leader of the other, or reports anything else;
  - the commands elections or jobs of either release miss what the other has written;
  - a patch release raises the format level.

If the new release has a higher format level, the Raft group is rolled back before its last member is upgraded.

The earlier release is by default the commit that tests/support/released.py names. The run is skipped if the checkout
lacks that commit, as a shallow clone or a source ZIP does.

exit status: 0 if the run passes or is skipped, 1 if it fails, 2 if the earlier release cannot be installed.
"""
EPILOG: Final = """\
Takes about three minutes. Starts its own PostgreSQL server, so it requires that server's executables, and the
dependency group "test". A revision is compiled, which requires git, Cython and a C compiler.

    python -m tests.system.upgrade                                the latest release, as .ci/run does
    python -m tests.system.upgrade v0.1.0                         a tag, or any other git revision
    python -m pip download --no-deps --only-binary :all: tenure==0.1.0
    python -m tests.system.upgrade tenure-0.1.0-*.whl             the wheel that users have
    python -m tests.system.upgrade HEAD --only raft --keep out    uncommitted changes against the last commit
"""


@contextmanager
def raft_group(directory: Path) -> Iterator[Backend]:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(len(REPLICAS))]
    secret = directory / "secret"
    secret.touch(0o600)
    secret.write_text(secrets.token_hex(32))
    shared = {"TENURE_DISCOVER": ",".join(addresses), "TENURE_SECRET_FILE": str(secret)}
    replicas = {
        name: shared | {"TENURE_LISTEN": address, "TENURE_DATA_DIR": str(directory / name)}
        for name, address in zip(REPLICAS, addresses, strict=True)
    }
    yield Backend("raft", replicas, shared)


@contextmanager
def postgresql(directory: Path) -> Iterator[Backend]:
    with running_postgres(*free_ports(1)) as url:
        variables = {"TENURE_CONNECT": url}
        yield Backend("postgresql", dict.fromkeys(REPLICAS, variables), variables)


@contextmanager
def sqlite(directory: Path) -> Iterator[Backend]:
    variables = {"TENURE_CONNECT": f"sqlite:///{directory / 'tenure.db'}"}
    yield Backend("sqlite", dict.fromkeys(REPLICAS, variables), variables)


BACKENDS: Final = {"raft": raft_group, "postgresql": postgresql, "sqlite": sqlite}
DEFAULT_BACKENDS: Final = ("raft", "postgresql")


def parse() -> argparse.Namespace:
    parser = argument_parser("tests.system.upgrade", DESCRIPTION, EPILOG)
    add = parser.add_argument
    add("earlier", nargs="?", metavar="WHEEL_OR_REVISION", help="a .whl file, or a revision of this checkout")
    add("--only", choices=BACKENDS, help="run on this backend only")
    add("--patience", type=int, default=120, metavar="S", help="how long to wait for each state (default 120)")
    add("--keep", type=Path, metavar="DIR", help="keep the logs, the data and a revision's wheel in this new directory")
    options = parser.parse_args()
    if options.keep and options.keep.exists():
        parser.error(f"--keep needs a new directory, but {options.keep} exists")
    return options


def compare(old: Release, new: Release, options: argparse.Namespace, directory: Path) -> None:
    """Raises Failure."""
    for release in (old, new):
        print_line(f"{release.label}: {release.version}, format level {release.format_level}, in {release.location}")
    if old.minor_version == new.minor_version and old.format_level != new.format_level:
        raise Failure("a patch release must keep the format level, or a Raft group could not be rolled back")
    for name in [options.only] if options.only else DEFAULT_BACKENDS:
        home = directory / name
        home.mkdir()
        with BACKENDS[name](home) as backend, closing(Trial(backend, old, new, home, options.patience)) as trial:
            trial.run()


def main() -> int:
    options = parse()
    if options.earlier is None and not has_revision(RELEASED):
        print_line(
            f"SKIPPED: the upgrade from {RELEASED[:8]} needs that commit, which a shallow clone or a source ZIP lacks. "
            "Use a full clone, or pass the release's wheel."
        )
        return 0
    earlier = options.earlier or RELEASED
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        directory = Path(options.keep or stack.enter_context(tempfile.TemporaryDirectory(prefix="upgrade-"))).resolve()
        directory.mkdir(parents=True, exist_ok=True)
        try:
            compare(earlier_release(earlier, directory), this_release(), options, directory)
        except CannotInstall as error:
            print_line(f"error: {error}", sys.stderr)
            return 2
        except Failure as failure:
            print_line(f"FAILED: {failure}")
            print_line(f"The logs are in {directory}." if options.keep else "Pass --keep DIR to keep the logs.")
            return 1
    print_line("PASSED")
    return 0


if __name__ == "__main__":
    sys.exit(main())
