"""Decides who is asking, and whether they may see a page or run a command."""

from __future__ import annotations

import asyncio
import base64
import hmac
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, TypeAlias

from tenure.runtime import logs
from tenure.runtime.credentials import looks_like_path, looks_like_variable
from tenure.runtime.errors import UsageError
from tenure.runtime.extras import extra
from tenure.web import confidential
from tenure.web.replies import HEADERS, json_response

with extra("web"):
    from starlette.exceptions import HTTPException
    from starlette.requests import Request
    from starlette.responses import Response

logger = logs.Logger(__name__)

Role: TypeAlias = Literal["viewer", "admin"]

# The ASGI scope key under which a host application passes its ``HostSession``.
HOST_SESSION: Final = "tenure.session"
PASSWORD_MIN_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class DashboardUser:
    """A user of your application who is allowed to access the dashboard.

    Attributes:
        name: the user's name, which is logged with each command that they run.
        admin: whether the user may run commands, and see the arguments and results of runs.
    """

    name: str
    admin: bool = False


class HostSession(NamedTuple):
    user: DashboardUser | None
    csrf: tuple[str, str] | None


def checked_password(password: str | None, source: str) -> str | None:
    """Return the password, or None if it is empty. Raises UsageError if it is easy to guess."""
    if password and looks_like_variable(password):
        raise UsageError(f"{source} looks like a variable that was not expanded", "pass the variable's value")
    if password and looks_like_path(password):
        raise UsageError(
            f"{source} looks like the path of a file",
            "pass the password itself; generate one with 'openssl rand -hex 16'",
        )
    if password and len(password.encode()) < PASSWORD_MIN_BYTES:
        raise UsageError(
            f"{source} is {len(password.encode())} bytes long",
            f"a password must have at least {PASSWORD_MIN_BYTES} bytes; generate one with 'openssl rand -hex 16'",
        )
    return password or None


class Access:
    """Wraps handlers in the checks for a role. A password of None admits nobody."""

    def __init__(self, passwords: dict[Role, str | None], insecure: bool) -> None:
        self._passwords = passwords
        self._insecure = insecure
        self._failed_logins = 0
        self._log_throttle = logs.LogThrottle(lambda: asyncio.get_running_loop().time())

    def can_log_in(self, user: DashboardUser) -> bool:
        """Return whether the page should offer this user the admin's login."""
        return self._insecure and not user.admin and bool(self._passwords["admin"])

    def _user(self, request: Request) -> DashboardUser | None:
        """Return the authenticated user, or None if the request is not authenticated."""
        session: HostSession | None = request.scope.get(HOST_SESSION)
        if session is not None:
            return session.user
        scheme, _, credentials = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() == "basic":
            try:
                user, _, password = base64.b64decode(credentials, validate=True).decode().partition(":")
            except ValueError:
                user = password = ""
            for role, expected in self._passwords.items():
                if user == role and expected and hmac.compare_digest(password.encode(), expected.encode()):
                    return DashboardUser(role, admin=role == "admin")
            self._log_failed_login(request, user)
        return DashboardUser("viewer") if self._insecure else None

    def _log_failed_login(self, request: Request, user: str) -> None:
        self._failed_logins += 1
        # An unknown name may be a password that was typed into the wrong field.
        user = user if user in self._passwords else "unknown"
        address = request.client.host if request.client else "unknown"
        # Log again whenever the total gains a digit, so that a short burst does not look like one typing mistake.
        if self._log_throttle.should_log((user, address, str(len(str(self._failed_logins))))):
            logger.warning("web.login_failed user=%s address=%s total=%d", user, address, self._failed_logins)

    def require(
        self, required_role: Role
    ) -> Callable[[Callable[[Request], Awaitable[Response]]], Callable[[Request], Awaitable[Response]]]:
        def guard(handler: Callable[[Request], Awaitable[Response]]) -> Callable[[Request], Awaitable[Response]]:
            async def guarded(request: Request) -> Response:
                if _is_cross_site(request):
                    raise HTTPException(403, "cross-site requests are not allowed")
                user = self._user(request)
                needs_admin = required_role == "admin" or request.method not in ("GET", "HEAD")
                if user is None or (needs_admin and not user.admin):
                    if HOST_SESSION in request.scope:
                        return json_response(
                            {"error": "You are not logged in, or do not have permission for this."}, 403
                        )
                    raise HTTPException(
                        401, "authentication required", headers={"WWW-Authenticate": 'Basic realm="tenure"'}
                    )
                if request.method == "POST" and request.headers.get("x-tenure") != "1":
                    # CSRF protection: another site can make the browser send credentials, but not a custom header.
                    raise HTTPException(403, "the header X-Tenure: 1 is missing")
                request.state.user = user
                token = confidential.for_admin.set(user.admin)
                try:
                    response = await handler(request)
                finally:
                    confidential.for_admin.reset(token)
                response.headers.update(HEADERS)
                return response

            return guarded

        return guard


def _is_cross_site(request: Request) -> bool:
    """Return whether the request is cross-site, other than a link that the user followed.

    This is checked here because the host application's CORS settings might let other sites read responses and send
    custom headers.
    """
    site = request.headers.get("sec-fetch-site")
    mode = request.headers.get("sec-fetch-mode")
    return site in ("cross-site", "same-site") and mode != "navigate"
