"""Submitted runs with tenure, Procrastinate, pgqueuer and DBOS on one PostgreSQL. See ``python -m bench.queues --help``."""
