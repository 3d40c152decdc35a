"""The headers and the JSON of every response."""

from __future__ import annotations

from typing import Final

from tenure.runtime.errors import CoordinationError, Indeterminate, Unavailable
from tenure.runtime.extras import extra
from tenure.runtime.masking import error_text
from tenure.web import confidential

with extra("web"):
    from starlette.requests import Request
    from starlette.responses import Response

HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'self'; img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    # Keep the referrer for same-origin requests, because the host application's CSRF check may need it over HTTPS.
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}


def json_response(value: object, status: int = 200) -> Response:
    return Response(confidential.dumps(value), status, dict(HEADERS), "application/json")


async def failed(request: Request, error: Exception) -> Response:
    assert isinstance(error, CoordinationError)
    status = 503 if isinstance(error, Unavailable) else 504 if isinstance(error, Indeterminate) else 400
    return json_response({"error": error_text(error.detail), "hint": error.hint, "applied": error.applied}, status)
