"""Decides whether the compiled fast path may replace its Python reference implementation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from tenure.runtime.switches import switch_is_on


class Reference:
    """Records the Python methods that a compiled implementation replaces, to detect when one has been patched."""

    def __init__(self, functions: Mapping[type, Sequence[str]]) -> None:
        self.functions = {owner: {name: vars(owner)[name] for name in names} for owner, names in functions.items()}

    def describes(self, instance: object) -> bool:
        """Return whether the given object and its attributes still use the original methods.

        If a test has patched one of them, the compiled code no longer matches and must not be used. With
        ``TENURE_FAST_PATH=0`` this always returns False, so that a debugger can stop in the Python methods.
        """
        if not switch_is_on("TENURE_FAST_PATH", default=True):
            return False
        types = {type(part) for part in (instance, *vars(instance).values())}.union(self.functions)
        return all(
            getattr(each, name) is function
            for owner, functions in self.functions.items()
            for each in types
            if issubclass(each, owner)
            for name, function in functions.items()
        )
