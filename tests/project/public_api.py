"""Describes the public API as text. ``python -m tests.project.public_api`` stores it in ``public_api.txt``."""

from __future__ import annotations

import asyncio
import enum
import importlib
import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import tenure
import tenure.integrations
from tenure.cli.main import COMMANDS, actions_of, make_parser

SNAPSHOT = Path(__file__).with_suffix(".txt")
PROTOCOL_METHODS = {
    f"__{name}__" for name in ("call", "enter", "exit", "aenter", "aexit", "iter", "aiter", "await", "len", "getitem")
}
# Before Python 3.12, only asyncio recognizes a function that is marked as returning a coroutine.
is_async = inspect.iscoroutinefunction if sys.version_info >= (3, 12) else asyncio.iscoroutinefunction


def is_ours(value: object) -> bool:
    return str(getattr(value, "__module__", "")).partition(".")[0] == "tenure"


def signature(function: Any) -> str:
    """Return the parameters with their kinds and defaults. Annotations are left to the type checker."""
    parameters = [each.replace(annotation=each.empty) for each in inspect.signature(function).parameters.values()]
    text = str(inspect.Signature(parameters))
    return re.sub(r"<(?:function |class ')?([\w.]+)[^<>]*>", r"<\1>", text)


def describe_function(path: str, function: Any) -> str:
    return f"{'async ' * is_async(function)}def {path}{signature(function)}"


def describe_class(path: str, cls: type) -> Iterator[str]:
    own = [each for each in cls.__mro__ if is_ours(each)]
    if issubclass(cls, enum.Enum):
        yield f"enum {path}: {', '.join(f'{each.name}={each.value!r}' for each in cls)}"
        return
    # Which errors an ``except`` clause catches is part of the API.
    bases = [each.__name__ for each in cls.__mro__[1:-2]] if issubclass(cls, BaseException) else []
    yield f"class {path}" + (f": {', '.join(bases)}" if bases else "")
    names = {name for each in own for name in (*vars(each), *inspect.get_annotations(each))}
    if hasattr(cls, "_fields"):
        yield f"def {path}{signature(cls)}"
    for name in sorted(names):
        if name.startswith("_") and name not in PROTOCOL_METHODS and name != "__init__":
            continue
        member = inspect.getattr_static(cls, name, None)
        member = getattr(member, "__func__", member)
        if inspect.isfunction(member) and is_ours(member):
            yield describe_function(f"{path}.{name}", member)
        elif not name.startswith("_"):
            yield f"attribute {path}.{name}"


def public_modules() -> Iterator[Any]:
    yield tenure
    for package in (tenure, tenure.integrations):
        for found in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
            if "._" not in found.name and hasattr(module := importlib.import_module(found.name), "__all__"):
                yield module
                members = (getattr(module, name) for name in module.__all__)
                yield from (each for each in members if type(each) is type(module))


def describe() -> Iterator[str]:
    first_path: dict[int, str] = {}
    for module in public_modules():
        for name in sorted(module.__all__):
            path, value = f"{module.__name__}.{name}", getattr(module, name)
            # isinstance() would evaluate lazy objects, such as the coordinator of the Django integration.
            is_class, is_function = issubclass(type(value), type), type(value) is type(describe)
            if not (is_class or is_function) or not is_ours(value):
                yield f"name {path}"
            elif first_path.setdefault(id(value), path) != path:
                yield f"alias {path} = {first_path[id(value)]}"
            else:
                yield from describe_class(path, value) if is_class else [describe_function(path, value)]
    for command in sorted(COMMANDS):
        for name, action in actions_of(command).items():
            full = f"{command} {name}".strip()
            flags = sorted(option.flag for option in make_parser(full, action, "tenure").options)
            yield " ".join(["command", full, *flags])


if __name__ == "__main__":
    SNAPSHOT.write_text("".join(f"{line}\n" for line in describe()))
