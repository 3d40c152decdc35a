"""Lazy loading of public names, so that an application only imports the parts of tenure that it uses."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from importlib.util import find_spec


def loader(module: str, exports: Mapping[str, str]) -> Callable[[str], object]:
    """Return a module-level ``__getattr__`` that imports names, and a package's submodules, on first access.

    Args:
        exports: maps each module below ``tenure`` to the space-separated names that it defines. ``public=own`` exports
            ``own`` under the name ``public``.
    """
    found = {
        name.partition("=")[0]: (source, name.rpartition("=")[2])
        for source, names in exports.items()
        for name in names.split()
    }

    def load(name: str) -> object:
        own = sys.modules[module]
        if name in found:
            source, attribute = found[name]
            setattr(own, name, getattr(import_module(f"tenure.{source}"), attribute))
            return getattr(own, name)
        if not name.startswith("_") and "__path__" in vars(own) and find_spec(f"{module}.{name}"):
            return import_module(f"{module}.{name}")
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return load
