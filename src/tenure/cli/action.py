"""The interface between the dispatcher in ``main`` and the commands."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import NamedTuple

from tenure._options import Parser


class Action(NamedTuple):
    """A subcommand, such as ``members add``, or the only action of a command without subcommands."""

    summary: str
    description: str
    example: str
    declare: Callable[[Parser], None]
    execute: Callable[[argparse.Namespace], int]
