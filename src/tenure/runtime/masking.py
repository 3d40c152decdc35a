"""Masks passwords in the text of errors. Every error that tenure stores, shows or logs passes through here."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote, unquote_plus

ERROR_MAX_CHARACTERS: Final = 300
# Even a log shows no more of one error. A search holds the GIL, so that of a huge text would let every lease expire.
MASKED_MAX_CHARACTERS: Final = 20_000

# The first match takes the whole word, so that hostile text cannot make the search quadratic.
_AFTER_USER: Final = re.compile(r"(://[^\s:/[]*:)(\S+)")
_PORT: Final = re.compile(r"\d+(?:\W|$)")
_PARAMETER: Final = re.compile(
    r"""((?:password|passwd|pwd|secret|token|key) (?: = | ['"]:\ ?(?=b?['"]) )  # A keyword, or a key of a dictionary.
    | [?&;]sig= | [?&;_-]signature= (?!(?:True|False|None)\b)  # A signed URL.
    | bearer\ (?=\S{16}) )  # An Authorization header. A shorter word is probably part of a sentence.
    (?: b?\\?(['"]) .*? (?: (?<!\\)\2 | $ ) | [^\s&;'"]+ )""",
    re.IGNORECASE | re.MULTILINE | re.VERBOSE,
)

# The ends of the names of headers. The value of the first kind has several words, such as a scheme and its credentials.
_LINE_HEADER: Final = r"(?:(?<![a-z])|(?<=\\n))(?:authorization|cookie)"
_WORD_HEADER: Final = r"""(?: (?:api|secret|access)_?key | (?<!idempotency)(?<!object) -key
    | (?<!invalid) [-_] (?:auth|token|secret|password|signature) )"""
_HEADER_NAME: Final = f"(?:{_LINE_HEADER}|{_WORD_HEADER})"
_SCHEME: Final = r"(?:basic|bearer|digest|token)\ "
_WORD: Final = r"[a-z]{1,15} [,.]? (?:\ |$)"
# A diagnosis such as "Card authorization: declined". If the name is written like a header, it takes three words.
_SENTENCE: Final = rf"""(?-i: (?<=\ ) [a-z]+:\ (?!{_SCHEME}) {_WORD} (?:{_WORD}|$)
    | [A-Za-z]+:\ (?!(?i:{_SCHEME})) [A-Z]? (?:{_WORD}){{3}} )"""
_HEADER: Final = re.compile(
    rf"""(?: ( {_HEADER_NAME} \\?['"] :\ ?\[?  # A key of a dictionary.
        | \( b?['"] [\w-]{{0,64}} {_HEADER_NAME} ['"] ,\ ?  # A pair.
        | {_HEADER_NAME} [:=]\ ? ) b?\\?(['"]) .*? (?: (?<!\\)\2 | $ )
    | ( (?={_LINE_HEADER}:) (?!{_SENTENCE}) [a-z]+ :\ ? ) [^\r\n\\']+  # The line may be part of a repr.
    | ( (?<![?&]) (?={_LINE_HEADER}=) cookie= ) (?=[^\s=;]{{1,64}}[=;]) [^\r\n]+  # Cookies have no certain end.
    | ( (?<=[?&]) cookie= ) (?: [^\s&;]+ ;\ ? )+ [^\s&]+  # In a URL, they end at the next parameter.
    | ( {_LINE_HEADER} = ) (?!None\b) (?:{_SCHEME})? [^\s\\'",&)]+  # A variable, or a parameter of a URL.
    | ( {_WORD_HEADER} :\ ? ) (?!\*\*\*@) (?:{_SCHEME})? [^\s\\'"]+  # Keep the host of a URL with such a user.
    | (?-i: ( Basic\ ) (?![A-Z]?[a-z]+\d*\b) ) [a-z0-9+/]{{8,}}=* )  # A header's value alone, unless it is a word.
    """,
    re.IGNORECASE | re.MULTILINE | re.VERBOSE,
)

# A secret that is not percent-encoded may contain "&", so the match extends over any following parts without "=".
_SECRET_PARAMETER: Final = re.compile(
    r"([?&;][^=&;\s]*(?:pass|pwd|secret|token|key)[^=&;\s]*=)([^&]+(?:&[^&=]+(?=&|$))*)", re.IGNORECASE
)
_BEFORE_PASSWORD: Final = r"([a-zA-Z0-9+_]+:/{1,2}[^:/]*:)"
URL_PASSWORD: Final = re.compile(_BEFORE_PASSWORD + "(.*)(?=@)", re.DOTALL)
# An error message may quote a URL that was truncated before its "@". The lookahead excludes text such as
# "redis://host:6379: reason", which contains no password.
_QUOTED_PASSWORD: Final = re.compile(_BEFORE_PASSWORD + r"""(?! |[^\s@]*: ).*(?=@|['"]…)""", re.DOTALL)


def error_text(text: str, limit: int | None = ERROR_MAX_CHARACTERS) -> str:
    """Mask the passwords in URLs, headers and parameters such as ``password=``, and keep ``limit`` characters."""
    masked = _without_values(_AFTER_USER.sub(_without_password, text[:MASKED_MAX_CHARACTERS]))
    if len(text) > MASKED_MAX_CHARACTERS:
        masked += f" [and {len(text) - MASKED_MAX_CHARACTERS} more characters]"
    return masked[:limit].encode(errors="replace").decode()


def _without_values(text: str) -> str:
    """Mask the values of parameters and headers. Both patterns search the same text, so neither hides a keyword."""
    values = sorted(_value_span(found) for pattern in (_PARAMETER, _HEADER) for found in pattern.finditer(text))
    kept: list[str] = []
    masked_to = 0
    for start, end in values:
        if start > masked_to:
            kept.append(text[masked_to:start])
        masked_to = max(masked_to, end)
    return "***".join([*kept, text[masked_to:]])


def _value_span(found: re.Match[str]) -> tuple[int, int]:
    """Return the span of what follows the name, which is the first group that has matched."""
    name = next(filter(None, found.groups()))
    return found.start() + len(name), found.end()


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


def mask_urls(text: str) -> str:
    """Mask the passwords of all URLs in ``text``. Use this for messages that quote user input.

    A typed password may contain any character, so this masks far more than ``error_text`` could without garbling the
    errors of users' code.
    """
    return _SECRET_PARAMETER.sub(r"\1***", _QUOTED_PASSWORD.sub(r"\1***", text))


def without_secrets_of(url: str, text: str) -> str:
    """Mask the secrets of ``url`` wherever ``text`` has them, as the error of a store's client library may."""
    password = found[2] if (found := URL_PASSWORD.match(url)) else ""
    secrets = {password, *(value for _, value in _SECRET_PARAMETER.findall(url))}
    # A client library may split a secret at delimiters, and then quote part of it as a parameter or as a lower-case
    # host name, so redact the parts too.
    pieces = {piece for secret in secrets for piece in re.split("[@/?#:&=,]", secret) if len(piece) > 2} - secrets
    secrets |= {*pieces, *map(str.lower, pieces)}
    secrets |= {*map(unquote, secrets), *map(unquote_plus, secrets)}
    secrets |= {repr(secret)[1:-1] for secret in secrets}
    for secret in sorted(secrets - {""}, key=len, reverse=True):
        text = text.replace(secret, "***")
    return text


def describe(error: BaseException) -> str:
    """Return the type and the masked message of an exception. Never raises."""
    try:
        return error_text(f"{type(error).__name__}: {error}")
    except (Exception, SystemExit):
        return type(error).__name__
