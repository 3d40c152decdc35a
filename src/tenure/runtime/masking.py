"""Masks passwords in the text of errors. Every error that tenure stores, shows or logs passes through here."""

from __future__ import annotations

import re
from typing import Final

ERROR_MAX_CHARACTERS: Final = 300
# Even a log shows no more of one error. A search holds the GIL, so that of a huge text would let every lease expire.
MASKED_MAX_CHARACTERS: Final = 20_000

# The first match takes the whole word, so that hostile text cannot make the search quadratic.
_AFTER_USER: Final = re.compile(r"(://[^\s:/[]*:)(\S+)")
_PORT: Final = re.compile(r"\d+(?:\W|$)")
_PARAMETER: Final = re.compile(
    r"""((?:password|passwd|pwd|secret|token|key) (?: = | ['"]:\ ?(?=['"]) )  # A keyword, or a key of a dictionary.
    | bearer\ (?=\S{16}) )  # An Authorization header. A shorter word is probably part of a sentence.
    (?: b?\\?(['"]) .*? (?: (?<!\\)\2 | $ ) | [^\s&;'"]+ )""",
    re.IGNORECASE | re.MULTILINE | re.VERBOSE,
)


def error_text(text: str, limit: int | None = ERROR_MAX_CHARACTERS) -> str:
    """Mask the passwords in URLs and in parameters such as ``password=``, and truncate to ``limit`` characters."""
    masked = _PARAMETER.sub(r"\1***", _AFTER_USER.sub(_without_password, text[:MASKED_MAX_CHARACTERS]))
    if len(text) > MASKED_MAX_CHARACTERS:
        masked += f" [and {len(text) - MASKED_MAX_CHARACTERS} more characters]"
    return masked[:limit].encode(errors="replace").decode()


def _without_password(found: re.Match[str]) -> str:
    start, rest = found.groups()
    if _PORT.match(rest):
        # An at sign in the query may be part of a parameter's password.
        rest = _PARAMETER.sub(r"\1***", rest)
    if "@" in rest:
        return f"{start}***@{rest.rpartition('@')[2]}"
    # Whoever raised the error may have truncated it in the middle of a password.
    is_cut = found.end() == len(found.string) and not _PORT.match(rest)
    return f"{start}***" if is_cut else start + rest


def describe(error: BaseException) -> str:
    """Return the type and the masked message of an exception. Never raises."""
    try:
        return error_text(f"{type(error).__name__}: {error}")
    except (Exception, SystemExit):
        return type(error).__name__
