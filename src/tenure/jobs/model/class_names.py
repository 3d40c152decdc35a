"""Names classes and enum members, and finds them again by those names.

A class is named like ``shop.models:Order.Status``, and a member like ``shop.models:Order.Status.PAID``. Only modules
that are already loaded are searched, because stored data must never cause an import.
"""

from __future__ import annotations

import contextlib
import importlib.util
import inspect
import sys
from enum import Enum, Flag
from pathlib import Path
from typing import cast


class NotImportedYet(LookupError):
    """The class's module is installed but not loaded, so no code in this process can refer to the class so far."""


def class_name(kind: type) -> str | None:
    """Return the name of a class, or None if it cannot be found by that name, as when a function defines it."""
    # In a child process, ``multiprocessing`` runs the script as ``__mp_main__``.
    module = _script_name() if kind.__module__ in ("__main__", "__mp_main__") else kind.__module__
    name = f"{module}:{kind.__qualname__}"
    with contextlib.suppress(LookupError):
        if find_class(name) is kind:
            return name
    return None


def find_class(name: str) -> type:
    """Return the class with this name. Raises LookupError if there is none, or more than one."""
    module, _, path = name.partition(":")
    modules = [module, "__main__"] if _is_script(module) else [module]
    found = [kind for each in modules if (kind := _class_in(each, path)) is not None]
    if any(kind is not found[0] for kind in found):
        raise LookupError(f"{path} is defined twice, because the script has also been imported as {module}")
    if found:
        return found[0]
    if any(each in sys.modules for each in modules):
        raise LookupError(f"{module} has no class {path}")
    if _is_installed(module):
        raise NotImportedYet(f"{module} is not imported")
    raise LookupError(f"there is no module {module}")


def _is_installed(module: str) -> bool:
    """Return whether the outermost part of a module's name that is not loaded yet could be imported."""
    # ``find_spec`` would import a parent that is not loaded.
    while (parent := module.rpartition(".")[0]) and parent not in sys.modules:
        module = parent
    try:
        return importlib.util.find_spec(module) is not None
    except (ImportError, ValueError):
        return False


def _class_in(module: str, path: str) -> type | None:
    found: object = sys.modules.get(module)
    for attribute in path.split("."):
        # A plain ``getattr`` would trigger the imports of a lazy module.
        found = inspect.getattr_static(found, attribute, None)
    # For the same reason, do not ask a lazy object for its ``__class__``, as ``isinstance`` would.
    return cast(type, found) if issubclass(type(found), type) else None


def _script_name() -> str:
    """Return the name under which other processes import the module that this process runs as ``__main__``."""
    main = sys.modules.get("__main__")
    if spec := getattr(main, "__spec__", None):
        return str(spec.name)
    return _script_path().name


def _is_script(module: str) -> bool:
    """Return whether the module is this process's script, as ``python shop/worker.py`` runs ``shop.worker``."""
    parts = tuple(module.split("."))
    return module == _script_name() or (len(parts) > 1 and _script_path().parts[-len(parts) :] == parts)


def _script_path() -> Path:
    return Path(getattr(sys.modules.get("__main__"), "__file__", None) or "__main__").with_suffix("")


def member_name(member: Enum) -> str | None:
    """Return the name of an enum's member, or None if it cannot be found by that name."""
    if (owner := class_name(type(member))) is None:
        return None
    is_combination = isinstance(member, Flag) and member._name_ not in type(member).__members__
    name = f"{owner}.{_flag_names(member) if is_combination else member._name_}"
    with contextlib.suppress(LookupError):
        if find_member(name) is member:
            return name
    return None


def _flag_names(flags: Enum) -> str:
    """Describe a combination like ``READ|WRITE|8``, where the number stands for the bits that have no name."""
    names = []
    unnamed = flags._value_
    for name, each in type(flags).__members__.items():
        if each._value_ and each._value_ & unnamed == each._value_:
            names.append(name)
            unnamed &= ~each._value_
    if unnamed or not names:
        names.append(str(unnamed))
    return "|".join(names)


def lasting_value(member: Enum) -> str | int | None:
    """Return a member's value if it still identifies the member after a rename, or else None.

    An application's numbers do not, because ``auto()`` gives them to other members when one is added or removed. In an
    enum of strings, ``auto()`` can produce such numbers as text.
    """
    value = member._value_
    is_word = type(value) is str and not value.isdigit()
    is_standard_number = type(value) is int and type(member).__module__ in sys.stdlib_module_names
    return value if is_word or is_standard_number else None


def find_member(name: str, value: str | int | None = None) -> Enum:
    """Return the member with this name, or else with this ``lasting_value``. Raises LookupError if there is none."""
    owner, _, member = name.rpartition(".")
    kind = find_class(owner)
    if issubclass(kind, Enum):
        # An enum that forbids aliases, as Django's do, can keep an old name as a plain attribute.
        if type(named := kind.__members__.get(member, vars(kind).get(member))) is kind:
            return named
        for candidate in kind.__members__.values():
            if value is not None and candidate._value_ == value:
                return candidate
    if issubclass(kind, Flag):
        with contextlib.suppress(ValueError):
            bits = 0
            for each in member.split("|"):
                bits |= kind.__members__[each]._value_ if each in kind.__members__ else int(each)
            return kind(bits)
    raise LookupError(f"{kind.__qualname__} has no member {member}")
