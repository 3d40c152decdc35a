"""Refuses values that were written for a shell, but have reached tenure without passing through one.

``docker --env-file`` keeps quotes and comments, and neither it nor systemd expands ``~``. Such a value would be a valid
relative path. It is not repaired, because data may already be stored under the literal name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tenure.runtime.errors import UsageError

# A shell command such as '"$A" = "$B"' is not enclosed in quotes.
_QUOTED: Final = re.compile(r"""("[^"]*"|'[^']*'|[“”„].*[“”]|\u2018.*\u2019)(\s+#.*)?""")
_PATH_FAULTS: Final = {
    r"^/?~": "starts with ~, which only a shell expands",
    r"^\$": "starts with a variable that was not expanded",
    r"""^["'“”„\u2018]""": "starts with a quote",
}
_VARIABLE: Final = r"\$[{(A-Za-z_]"
# A directory may really have such a name, so these are only faults if it does not exist.
_COMPONENT_FAULTS: Final = {
    _VARIABLE: "contains a variable that was not expanded",
    r"\s#": "contains a comment",
    r'["”]$': "contains a stray quote",
}


def variable_text(variable: str, environ: Mapping[str, str]) -> str:
    """Return a variable's text, or "" if it is unset. The UsageError for quotes omits it, as it may be a password."""
    # Environment files may have Windows line endings.
    text = environ.get(variable, "").strip()
    if _QUOTED.fullmatch(text):
        hint = "remove them, because 'docker --env-file' and some other tools keep them as part of the value"
        raise UsageError(f"{variable} is enclosed in quotes", hint + _stored_under(text))
    return text


def literal_path(path: str, what: str = "the path", directory: str = "") -> str:
    """Return ``path``, or raise UsageError if it needs a shell. A relative path starts from ``directory``."""
    full = Path(directory, path)
    faults = [fault for pattern, fault in _PATH_FAULTS.items() if re.search(pattern, path)]
    for part in (full, *full.parents):
        if not os.path.exists(part):
            faults += [fault for pattern, fault in _COMPONENT_FAULTS.items() if re.search(pattern, part.name)]
    if faults:
        hint = "write only the full path, such as /var/lib/tenure"
        raise UsageError(f"{what} {faults[0]}", hint + _stored_under(str(full)))
    return path


def literal_name(name: str) -> str:
    """Return the name of a replica or zone, or raise UsageError if all replicas would get the same one by mistake."""
    if re.search(_VARIABLE, name):
        raise UsageError(f"{name!r} contains a variable that was not expanded", "write the name itself")
    return name


def _stored_under(path: str) -> str:
    if not os.path.exists(path):
        return ""
    return f". Data is already stored under the literal name, in {os.path.abspath(path)}, so first move it"
