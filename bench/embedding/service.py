"""One replica of a small shop, for gunicorn. It imports only the library that its setup uses."""

from __future__ import annotations

import ctypes
import os
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from flask import Flask

PRODUCTS = [{"name": f"Nuts & bolts, size {size}", "price": size * 0.35} for size in range(100)]
CATALOG = """\
<table>
{% for product in products %}<tr><td>{{ product.name }}<td>{{ "%.2f" | format(product.price) }}{% endfor %}
</table>
"""
Locks = Callable[[str], AbstractContextManager[Any]]


def redis_locks(address: str) -> Locks:
    # redis-py imports the OpenTelemetry SDK if that happens to be installed, which must not count against it.
    sys.modules["opentelemetry"] = None  # type: ignore[assignment]
    import redis

    return partial(redis.Redis.from_url(f"redis://{address}").lock, timeout=10)


def tenure_locks() -> Locks:
    import tenure

    return partial(tenure.Lock, tenure.join())


def create_app(setup: str, redis_address: str, marker: str) -> Flask:
    """Return the application. In its log, the library's imports follow ``marker``."""
    app = Flask(__name__)
    template = app.jinja_env.from_string(CATALOG)
    sys.stderr.write(marker + "\n")
    lock: Locks
    if setup == "none":
        lock = nullcontext
    elif setup == "redis":
        lock = redis_locks(redis_address)
    else:
        lock = tenure_locks()

    @app.get("/catalog")
    def catalog() -> str:
        return template.render(products=PRODUCTS)

    @app.get("/order/<number>")
    def order(number: str) -> str:
        """Return the seconds that it took to acquire and release the order's lock."""
        began = time.perf_counter()
        with lock(f"order-{number}"):
            pass
        return str(time.perf_counter() - began)

    @app.get("/compute/<float:seconds>")
    def compute(seconds: float) -> str:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            sum(range(100))
        return ""

    @app.get("/hold-gil/<int:seconds>")
    def hold_gil(seconds: int) -> str:
        # Unlike CDLL, PyDLL does not release the GIL during a call.
        ctypes.PyDLL(None).sleep(seconds)
        return ""

    @app.get("/master")
    def master() -> str:
        return str(os.getppid())

    return app
