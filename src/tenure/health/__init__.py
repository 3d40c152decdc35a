"""The health check behind ``coordinator.problems()``, ``tenure health``, the dashboard, the metrics and the alerts."""
