"""URLs that serve the dashboard to superusers: ``path("tenure/", include("tenure.integrations.django.urls"))``.

To also admit the staff who have a permission, pass ``{"permission": "app.codename"}`` to ``path`` as well.
"""

from __future__ import annotations

from typing import Any, Final

from django.conf import settings
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.middleware.csrf import get_token
from django.urls import NoReverseMatch, path, reverse
from django.views.decorators.csrf import csrf_protect

from tenure.integrations.django import coordinator
from tenure.runtime.errors import UsageError
from tenure.web import DashboardUser
from tenure.web.hosted import HostedDashboard, HostRequest, chunks

_dashboard: Final = HostedDashboard(coordinator)


def _dashboard_view(request: HttpRequest, path: str = "", permission: str | None = None) -> HttpResponse:
    user: Any = getattr(request, "user", None)
    if user is None:
        raise UsageError(
            "the dashboard needs Django's authentication", "add SessionMiddleware and AuthenticationMiddleware"
        )
    if not user.is_authenticated and not path:
        return _redirect_to_login(request)
    is_staff = user.is_active and getattr(user, "is_staff", False)
    is_admin = is_staff and bool(getattr(user, "is_superuser", False) or (permission and user.has_perm(permission)))
    csrf = settings.CSRF_HEADER_NAME.removeprefix("HTTP_").replace("_", "-"), get_token(request)
    query = request.GET.urlencode().encode()
    host_request = HostRequest(
        request.method or "GET", path, query, request.headers.items(), chunks(request.read), csrf
    )
    response = _dashboard.handle_blocking(
        host_request, DashboardUser(user.get_username(), admin=True) if is_admin else None
    )
    return HttpResponse(response.body, status=response.status, headers=response.headers)


def _redirect_to_login(request: HttpRequest) -> HttpResponse:
    # Imported here because it loads the models of django.contrib.auth, which may not be installed.
    from django.contrib.auth.views import redirect_to_login

    try:
        login_url = reverse("admin:login")
    except NoReverseMatch:
        login_url = settings.LOGIN_URL
    return redirect_to_login(request.get_full_path(), login_url)


_view = csrf_protect(_dashboard_view)
# Opt out of ATOMIC_REQUESTS, because the dashboard polls every second and does not write through Django's connections.
for _alias in settings.DATABASES:
    _view = transaction.non_atomic_requests(_alias)(_view)

app_name = "tenure"
urlpatterns = [path("", _view, name="dashboard"), path("<path:path>", _view)]
