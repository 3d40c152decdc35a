"""Compare tenure with Procrastinate, pgqueuer and DBOS on PostgreSQL. See ``python -m bench.queues --help``."""
