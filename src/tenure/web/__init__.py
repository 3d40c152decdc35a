"""An ASGI application that serves the dashboard, a JSON API, health checks and Prometheus metrics."""

from tenure.web.access import DashboardUser
from tenure.web.application import app

__all__ = ["DashboardUser", "app"]
