"""Check that ``LeaderCommand`` gives the same output, errors, options and signals as Django's ``BaseCommand``."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.support_cli import environ
from tests.support.nodes import NodeGroup

pytest.importorskip("django")

PROGRAM = """
import contextlib, io, sys
import django
from django.conf import settings
from django.core.management import BaseCommand, CommandError, call_command
from django.core.management.base import LabelCommand, no_translations
from django.db.models.signals import post_migrate
from django.utils import timezone, translation

settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes"], TIME_ZONE="Europe/Berlin", USE_TZ=True, LANGUAGE_CODE="de",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TENURE={"CONNECT": sys.argv[2]},
)
django.setup()
from django.core.management.commands import migrate
import tenure
from tenure.integrations.django import LeaderCommand

def command(base=BaseCommand, **body):
    bases = (base,) if sys.argv[1] == "alone" else (LeaderCommand,) if base is BaseCommand else (LeaderCommand, base)
    return type("Command", bases, {"__module__": "shop.management.commands.work", **body})

def show(self, *args, **options):
    self.stderr.write("a warning")
    kept = {name: value for name, value in options.items() if not name.startswith("std")}
    return repr((args, sorted(kept.items()), translation.get_language(), timezone.get_current_timezone_name()))

def raising(error):
    def handle(self, **options):
        raise error
    return command(handle=handle)

def subcommands(self, parser):
    parser.add_subparsers(dest="verb").add_parser("load").add_argument("--fast", action="store_true")

post_migrate.connect(lambda sender, **others: print("post_migrate", sender.name), weak=False)
CASES = [
    (command(handle=show), ["--verbosity", "2", "--no-color"]),
    (command(handle=show, add_arguments=lambda self, parser: parser.add_argument("args", nargs="*")), ["a", "b"]),
    (command(handle=show, add_arguments=lambda self, parser: parser.add_argument("--wait", action="store_true")),
     ["--wait"]),
    (command(handle=show, add_arguments=lambda self, parser: parser.add_argument("--hold", dest="wait")),
     ["--hold", "x"]),
    (command(handle=show, add_arguments=subcommands), ["load", "--fast"]),
    (command(handle=no_translations(show), requires_system_checks=[]), []),
    (command(handle=lambda self, **options: "SELECT 1;", output_transaction=True), []),
    (command(handle=lambda self, **options: call_command(command(handle=show, leader_name="inner")())), []),
    (command(LabelCommand, handle_label=lambda self, label, **options: label.upper()), ["a", "b"]),
    (command(migrate.Command), ["--verbosity", "0"]),
    (raising(CommandError("no stock", returncode=3)), []),
    (raising(ValueError("a bug")), []),
    (raising(tenure.Unavailable("of its own")), []),
    (raising(SystemExit(4)), []),
    (raising(KeyboardInterrupt()), []),
]
for made, arguments in CASES:
    for call in (
        lambda: call_command(made(), *arguments),
        lambda: made().run_from_argv(["manage.py", "work", *arguments]),
    ):
        with contextlib.redirect_stderr(sys.stdout):
            try:
                with translation.override("fr"), timezone.override("Asia/Tokyo"):
                    print("returned", call())
            except BaseException as error:
                print("raised", repr(error), getattr(error, "returncode", None))
"""


@pytest.mark.shows("J15")
def test_leader_command_behaves_like_base_command(tenure_group: NodeGroup, tmp_path: Path) -> None:
    tenure_group.start()
    alone, with_tenure = (
        subprocess.check_output(
            [sys.executable, "-c", PROGRAM, form, tenure_group.endpoints], cwd=tmp_path, env=environ(), text=True
        )
        for form in ("alone", "tenure")
    )
    assert (alone.count("returned"), alone.count("raised")) == (20, 10), alone
    assert with_tenure == alone
