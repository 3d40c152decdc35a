"""One ASGI application that shows jobs, leases, and the raft group or store: a page, a JSON interface, health and metrics."""

from tenure.web.application import app

__all__ = ["app"]
