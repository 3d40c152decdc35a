"""Parses a Raft group's secrets: the same for all roles, or separate ones. A role has several while one is replaced.

Secrets never appear in error messages or in a ``repr``.
"""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from tenure.cluster.platform.files import read_file
from tenure.runtime.credentials import looks_like_path, looks_like_variable
from tenure.runtime.errors import UsageError

ROLES: Final = ("peer", "client", "admin")
SECRET_MIN_BYTES: Final = 16
SECRET_MAX_BYTES: Final = 4096
SECRETS_PER_ROLE_MAX: Final = 4
# The file size limit, including comments. A longer file is rejected rather than truncated.
SECRETS_FILE_MAX_BYTES: Final = 4 * SECRET_MAX_BYTES
_FORMS: Final = f"pass a secret or a list of secrets, or a mapping whose keys are among {', '.join(ROLES)}"
# Any line of a list admits its owner in every role, so it must not be a mistyped 'role: SECRET' or a PEM header.
_NOT_A_BARE_SECRET: Final = re.compile("|".join([r"[\s:]", *ROLES]), re.IGNORECASE)
# Random bytes have such a line in about one of a billion files.
_LINE_WITH_ROLE: Final = re.compile(rf"\s*({'|'.join(ROLES)})\s*:".encode(), re.IGNORECASE)
_LINE_WITH_SECRET: Final = re.compile(rb"\s*(?![#\s])[ -~]{%d,}\s*" % SECRET_MIN_BYTES)
_PASS_THE_CONTENTS: Final = (
    "pass the file's contents, as in secret=Path(...).read_text(), or put its path in TENURE_SECRET_FILE or "
    "--secret-file; generate a secret with 'openssl rand -hex 32'"
)


class Secrets:
    """The secrets that authenticate each role, newest first. If there are none, anyone may connect in any role."""

    __slots__ = ("by_role",)

    def __init__(self, pairs: Iterable[tuple[str, bytes]] = ()) -> None:
        """Take pairs of a role and a secret. Raises UsageError if a role has too many."""
        self.by_role: dict[str, tuple[bytes, ...]] = {}
        for role, secret in dict.fromkeys(pairs):
            self.by_role[role] = (*self.by_role.get(role, ()), secret)
            if len(self.by_role[role]) > SECRETS_PER_ROLE_MAX:
                raise UsageError(
                    f"the role {role} has more than {SECRETS_PER_ROLE_MAX} secrets",
                    "keep the new secret and the one that it replaces",
                )

    @classmethod
    def of(cls, given: object) -> Secrets:
        """Parse the ``secret`` argument of the public API.

        Args:
            given: None, a string or bytes in the format of a secret file, a list of those, or a mapping from roles to
                a secret or a list of secrets.

        Raises:
            UsageError: the argument has another type, a secret is too short or is a path, a list is empty, or a role is
                unknown.
        """
        if given is None:
            return cls()
        if isinstance(given, Secrets):
            return given
        if isinstance(given, Mapping):
            unknown = [str(role)[:20] for role in given if role not in ROLES]
            if unknown or not given:
                raise UsageError(
                    f"the secret mapping has the unknown role {unknown[0]!r}"
                    if unknown
                    else "the secret mapping is empty",
                    _FORMS,
                )
            return cls(
                (role, _checked(_one_line(each), f"secret[{role!r}]"))
                for role, value in given.items()
                for each in _as_list(value)
            )
        files = [parse_secrets(each, "secret") for each in _as_list(given)]
        return cls(pair for file in files for pair in file.pairs())

    def pairs(self) -> list[tuple[str, bytes]]:
        return [(role, secret) for role, secrets in self.by_role.items() for secret in secrets]

    def __bool__(self) -> bool:
        return bool(self.by_role)

    def __repr__(self) -> str:
        return f"Secrets({', '.join(self.by_role) or 'none'})"

    def named(self, role: str) -> bool:
        """Return whether this role is enabled, because it has a secret or because no role requires one."""
        return not self.by_role or role in self.by_role

    def of_role(self, role: str) -> tuple[bytes, ...]:
        """Return the secrets of a role, which are none if there are no secrets at all.

        Raises:
            UsageError: there are secrets, but none for this role.
        """
        if not self.by_role:
            return ()
        if role not in self.by_role:
            raise UsageError(
                f"there is no secret for the role {role}", f"add a line '{role}: SECRET' to the secret file"
            )
        return self.by_role[role]


NO_SECRETS: Final = Secrets()
_OneOrMore = bytes | str | Sequence[bytes | str]
Secret = _OneOrMore | Mapping[str, _OneOrMore] | Secrets | None
"""The type of the ``secret`` argument: None, the secrets for all roles, or a mapping from roles to their secrets."""


def read_secrets(path: str) -> Secrets:
    """Read and parse a secret file. Error messages never include its contents."""
    try:
        data = read_file(path, SECRETS_FILE_MAX_BYTES + 1)
    except OSError as error:
        if _may_be_a_secret(path):
            hint = "write the secret to a file, and pass that file's path"
            raise UsageError("the path of the secret file looks like the secret itself", hint) from None
        raise UsageError(
            f"secret file {path!r}: {error.strerror}", "pass the path of a file that this user can read"
        ) from None
    return parse_secrets(data, f"secret file {path!r}")


def _may_be_a_secret(path: str) -> bool:
    if len(path.encode(errors="replace")) < SECRET_MIN_BYTES or looks_like_path(path) or os.path.lexists(path):
        return False
    directory = os.path.dirname(path).rstrip("/")
    return not os.path.isdir(directory)


def parse_secrets(data: bytes, where: str) -> Secrets:
    """Parse either secrets for all roles, one per line, or lines of the form ``role: secret``.

    Blank lines and lines that start with ``#`` are ignored.

    Args:
        data: the contents of a secret file. Binary data is treated as a single secret.
        where: the source of the data, for error messages.

    Raises:
        UsageError: the data or a secret is too long, a secret is too short, a line has an unknown role, or the data
            is text in another encoding.
    """
    if len(data) > SECRETS_FILE_MAX_BYTES:
        raise UsageError(
            f"{where} is larger than {SECRETS_FILE_MAX_BYTES} bytes",
            "remove the secrets that are no longer used, and shorten the comments",
        )
    text = _as_text(data)
    if text is None:
        _refuse_undecodable_text(data, where)
        return _for_all_roles([_checked(data.strip(), where)])
    numbered = [(number, line.strip()) for number, line in enumerate(text.splitlines(), 1)]
    lines = [(number, line) for number, line in numbered if line and not line.startswith("#")]
    if not lines or (len(lines) == 1 and not re.match(r"\w+\s*:", lines[0][1])):
        return _for_all_roles([_checked("".join(line for _, line in lines).encode(), where)])
    if not any(_NOT_A_BARE_SECRET.search(line) for _, line in lines):
        return _for_all_roles(_checked(line.encode(), f"{where}, line {at}") for at, line in lines)
    found = []
    for number, line in lines:
        name, colon, secret = line.partition(":")
        role = name.strip().lower()
        if not colon or role not in ROLES:
            raise UsageError(
                f"{where}, line {number} does not start with a role",
                "write only secrets without spaces, colons or names of roles, or write each line as 'role: SECRET', "
                f"where the role is one of {', '.join(ROLES)}",
            )
        found.append((role, _checked(secret.strip().encode(), f"{where}, line {number}")))
    return Secrets(found)


def _refuse_undecodable_text(data: bytes, where: str) -> None:
    """Raise UsageError if the data has lines with secrets. As one binary secret, it would grant every role."""
    # UTF-16 has a zero beside each ASCII character.
    lines = data.replace(b"\0", b"").replace(codecs.BOM_UTF8, b"").splitlines()
    has_role = any(map(_LINE_WITH_ROLE.match, lines))
    has_several_lines = sum(1 for line in lines if line.strip()) > 1
    if has_role or (has_several_lines and any(map(_LINE_WITH_SECRET.fullmatch, lines))):
        number = next((at for at, line in enumerate(data.splitlines(), 1) if not _is_plain(line, first=at == 1)), 1)
        raise UsageError(
            f"{where}, line {number} has a character that is invisible or is not in UTF-8",
            "remove the character, or save the file as UTF-8; if the group already runs with this file, replace it on "
            "all nodes and clients together",
        )


def _is_plain(line: bytes, *, first: bool) -> bool:
    return _as_text(line) is not None and (first or not line.startswith(codecs.BOM_UTF8))


def _for_all_roles(secrets: Iterable[bytes]) -> Secrets:
    return Secrets((role, secret) for secret in secrets for role in ROLES)


def _as_list(value: object) -> list[bytes]:
    if not isinstance(value, (list, tuple)):
        return [_as_bytes(value)]
    if not value:
        raise UsageError("the list of secrets is empty", _FORMS)
    return list(map(_as_bytes, value))


def _as_bytes(value: object) -> bytes:
    if isinstance(value, os.PathLike):
        raise UsageError("secret is a path, and not the secret itself", _PASS_THE_CONTENTS)
    if isinstance(value, str):
        value = value.encode()
    if not isinstance(value, (bytes, bytearray)) or not value.strip():
        raise UsageError(
            "secret must be a non-empty string or bytes", f"omit it if the Raft group has no secret, or {_FORMS}"
        )
    return bytes(value)


def _one_line(secret: bytes) -> bytes:
    text = _as_text(secret)
    if text is None:
        return secret.strip()
    if len(text.strip().splitlines()) > 1:
        raise UsageError("the secret of a role must be a single line, got several lines", _FORMS)
    return text.strip().encode()


def _as_text(data: bytes) -> str | None:
    """Decode the data as UTF-8 or UTF-16, without any byte order mark. Returns None for binary data."""
    encoding = "utf-16" if data[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE) else "utf-8-sig"
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError:
        return None
    return text if all(char.isprintable() or char.isspace() for char in text) else None


def _checked(secret: bytes, where: str) -> bytes:
    if looks_like_path(secret.decode(errors="replace")):
        raise UsageError(f"{where}: the secret looks like the path of a file", _PASS_THE_CONTENTS)
    if looks_like_variable(secret.decode(errors="replace")):
        raise UsageError(
            f"{where}: the secret looks like a variable that was not expanded",
            "pass the variable's value, as in secret=os.environ['TENURE_SECRET']",
        )
    if not SECRET_MIN_BYTES <= len(secret) <= SECRET_MAX_BYTES:
        raise UsageError(
            f"{where}: the secret is {len(secret)} bytes long",
            f"a secret must have {SECRET_MIN_BYTES} to {SECRET_MAX_BYTES} bytes; "
            "generate one with 'openssl rand -hex 32'",
        )
    return secret
