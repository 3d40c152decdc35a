"""Functions that exist twice: in Python, which is the reference, and in compiled code for the fast path."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from tenure.core.runtime.switches import switch_is_on


class Reference:
    """The functions in Python that one compiled form stands for, by class, as they were written."""

    def __init__(self, functions: Mapping[type, Sequence[str]]) -> None:
        self.functions = {owner: {name: vars(owner)[name] for name in names} for owner, names in functions.items()}

    def describes(self, whole: object) -> bool:
        """Whether an object and its parts still have these functions. If a test has replaced one, the compiled form is wrong.

        With ``TENURE_FAST_PATH=0`` the answer is always no, so that a debugger can stop in these functions.
        """
        if not switch_is_on("TENURE_FAST_PATH", default=True):
            return False
        types = {type(part) for part in (whole, *vars(whole).values())}.union(self.functions)
        return all(
            getattr(each, name) is function
            for owner, functions in self.functions.items()
            for each in types
            if issubclass(each, owner)
            for name, function in functions.items()
        )
