"""gunicorn reads this file from its working directory. It listens on 127.0.0.1:8000, or on 0.0.0.0 if PORT is set."""

from uvicorn_worker import UvicornWorker


class Worker(UvicornWorker):
    # Responses that are still open this many seconds after SIGTERM, such as streams, are cancelled.
    CONFIG_KWARGS = UvicornWorker.CONFIG_KWARGS | {"timeout_graceful_shutdown": 5}


wsgi_app = "app:app"
worker_class = Worker
# At least two, so that the replica keeps its node while gunicorn replaces a worker.
workers = 2
# Import the code only once. tenure also works without this.
preload_app = True
# A shutdown waits for the running calls, so let a long one check its stop event.
# This covers the slowest call plus TENURE_DRAIN_TIMEOUT, and ends before the platform's grace period.
graceful_timeout = timeout = 80
# The container has no writable home directory for this socket.
control_socket_disable = True
