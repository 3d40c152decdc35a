"""An ASGI application that serves the dashboard, a JSON API, health checks and Prometheus metrics."""

from tenure.web.application import DashboardUser, app

__all__ = ["DashboardUser", "app"]
