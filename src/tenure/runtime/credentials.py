"""Tells a secret from the path of a secret file, because it is easy to pass one in place of the other.

A path that is accepted as a secret works everywhere, so nobody notices that anyone can guess it. The same goes for a
variable that was not expanded. A secret that is taken for a path ends up in an error message.
"""

from __future__ import annotations

import os
import re
from typing import Final

_PATH_CHARACTERS: Final = re.compile(r"[\w./~-]+")
_SUFFIXES: Final = (".secret", ".secrets", ".key", ".pem", ".txt")
# About half of all random secrets in base64 contain a slash. Unlike most paths, they also contain a capital letter.
_BASE64: Final = re.compile(r"(?=.*[A-Z])[A-Za-z0-9/]+")
# What a shell, Compose, systemd, Kubernetes or a template engine should have replaced.
_VARIABLE: Final = re.compile(r"\$\{[A-Za-z_][\w.]*(:?[-?].*)?\}|\$\([\w ./<-]+\)|\$[A-Z][A-Z0-9_]*|\{\{.*\}\}")


def looks_like_path(text: str) -> bool:
    """Return whether a value is more likely to be the path of a file than a generated secret."""
    if text.isalnum() or not _PATH_CHARACTERS.fullmatch(text):
        return False
    has_directory = "/" in text and (not _BASE64.fullmatch(text) or _reads_like_a_path(text))
    return has_directory or text.endswith(_SUFFIXES) or os.path.isfile(text)


def _reads_like_a_path(text: str) -> bool:
    """Return whether text that is valid base64, such as /run/secrets/TenureSecret, is hardly a random value."""
    first = text.strip("/").partition("/")[0]
    return "secret" in text.lower() or (text.startswith("/") and len(first) > 2 and os.path.isdir(f"/{first}"))


def looks_like_variable(text: str) -> bool:
    """Return whether a value is a reference such as ``${TENURE_SECRET}``, which nothing has expanded."""
    return bool(_VARIABLE.fullmatch(text))
