"""One ASGI application that shows jobs, leases, and the Raft group or store: a dashboard, a JSON interface, health and metrics."""

from tenure.web.application import DashboardUser, app

__all__ = ["DashboardUser", "app"]
