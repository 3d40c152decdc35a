"""Public names that load with their first use. So a program imports only the parts that it needs."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from importlib.util import find_spec


def loader(module: str, homes: Mapping[str, str]) -> Callable[[str], object]:
    """Return the ``__getattr__`` of a module. It also loads the modules of a package.

    Args:
        homes: for each module below ``tenure``, its names, separated by spaces. ``public=own`` gives one another name.
    """
    found = {
        name.partition("=")[0]: (home, name.rpartition("=")[2])
        for home, names in homes.items()
        for name in names.split()
    }

    def load(name: str) -> object:
        own = sys.modules[module]
        if name in found:
            home, there = found[name]
            setattr(own, name, getattr(import_module(f"tenure.{home}"), there))
            return getattr(own, name)
        if not name.startswith("_") and "__path__" in vars(own) and find_spec(f"{module}.{name}"):
            return import_module(f"{module}.{name}")
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return load
