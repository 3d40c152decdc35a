"""Names classes and enum members, and finds them again by those names.

A class is named like ``shop.models:Order.Status``, and a member like ``shop.models:Order.Status.PAID``. Only modules
that are already loaded are searched, because stored data must never cause an import.

A script that is also imported, as by ``uvicorn.run("main:app")``, defines each of its classes twice under one name.
The parameter ``home`` then decides between them. It is the module of the job's function, or empty if that is not known.
"""

from __future__ import annotations

import contextlib
import importlib.util
import inspect
import sys
from enum import Enum, Flag
from functools import lru_cache, partial
from pathlib import Path
from typing import Final, cast

from tenure.jobs.model import errors as job_errors
from tenure.runtime import errors as runtime_errors

# In a child process, ``multiprocessing`` runs the script as ``__mp_main__``.
_SCRIPTS: Final = ("__main__", "__mp_main__")


class NotImportedYet(LookupError):
    """The class's module is installed but not loaded, so no code in this process can refer to the class so far."""


def home_of(function: object) -> str:
    """Return the name of the module whose classes a job's function sees, or an empty string if that is not known."""
    while isinstance(function, partial):
        function = function.func
    module: str = getattr(function, "__module__", None) or ""
    # A nested function may be a decorator's wrapper around a function of the script.
    may_be_wrapper = "<locals>" in getattr(function, "__qualname__", "")
    return "" if may_be_wrapper and module not in _SCRIPTS and not _is_script(module) else module


def class_name(kind: type, home: str = "") -> str | None:
    """Return the name of a class, or None if it cannot be found by that name, as when a function defines it."""
    name = f"{_module_name(kind)}:{kind.__qualname__}"
    with contextlib.suppress(LookupError):
        if find_class(name, home) is kind:
            return name
    return None


def _module_name(kind: type) -> str:
    if kind.__module__ in _SCRIPTS:
        return _script_name()
    # A worker of an earlier release may not have loaded ``tenure.errors``, but it always has these two modules.
    if kind.__module__ == "tenure.errors":
        return (job_errors if hasattr(job_errors, kind.__name__) else runtime_errors).__name__
    return kind.__module__


def find_class(name: str, home: str = "") -> type:
    """Return the class with this name. Raises LookupError if there is none, or more than one."""
    module, _, path = name.partition(":")
    modules = [module, "__main__"] if _is_script(module) else [module]
    found = [kind for each in modules if (kind := _class_in(each, path)) is not None]
    if any(kind is not found[0] for kind in found):
        if not home:
            raise LookupError(f"{path} is defined twice, because the script has also been imported as {module}")
        imported, of_script = found
        return of_script if home in _SCRIPTS else imported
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
    return _without_suffix(getattr(sys.modules.get("__main__"), "__file__", None) or "__main__")


@lru_cache(maxsize=1)
def _without_suffix(file: str) -> Path:
    """Every attempt of a job that is a nested function needs this, and parsing a path is slow."""
    return Path(file).with_suffix("")


def member_name(member: Enum, home: str | None = None) -> str | None:
    """Return the name of an enum's member, or None if it cannot be found by that name.

    Without ``home``, the name is meant for any process, so a member of either copy of the script has one.
    """
    if home is None:
        home = type(member).__module__
    if (owner := class_name(type(member), home)) is None:
        return None
    is_combination = isinstance(member, Flag) and member._name_ not in type(member).__members__
    name = f"{owner}.{_flag_names(member) if is_combination else member._name_}"
    with contextlib.suppress(LookupError):
        if find_member(name, home=home) is member:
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


def find_member(name: str, value: str | int | None = None, home: str = "") -> Enum:
    """Return the member with this name, or else with this ``lasting_value``.

    Raises LookupError if there is none, or if the name and a string value now belong to different members.
    """
    owner, _, member = name.rpartition(".")
    kind = find_class(owner, home)
    if issubclass(kind, Enum):
        with_value = [each for each in kind.__members__.values() if value is not None and each._value_ == value]
        # An enum that forbids aliases, as Django's do, can keep an old name as a plain attribute.
        if type(named := kind.__members__.get(member, vars(kind).get(member))) is kind:
            # The standard library's numbers may differ between platforms, so their names decide.
            if isinstance(value, str) and with_value and named._value_ != value:
                raise LookupError(f"its value {value!r} now belongs to {kind.__qualname__}.{with_value[0]._name_}")
            return named
        if with_value:
            return with_value[0]
    if issubclass(kind, Flag):
        with contextlib.suppress(ValueError):
            bits = 0
            for each in member.split("|"):
                bits |= kind.__members__[each]._value_ if each in kind.__members__ else int(each)
            return kind(bits)
    raise LookupError(f"{kind.__qualname__} has no member {member}")
