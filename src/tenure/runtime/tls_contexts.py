"""Creates TLS contexts that have only our settings, whatever other packages have done to the ``ssl`` module.

``truststore.inject_into_ssl()``, a common line behind company proxies, replaces ``ssl.SSLContext`` with a class that
also trusts the system's authorities, and ignores some settings. A node then granted leases to any stranger with a
public certificate.
"""

from __future__ import annotations

import _ssl
import functools
import inspect
import ssl
from typing import Any, Final

from tenure.runtime.errors import UsageError

_HINT: Final = (
    "do not patch the ssl module in this process, or pass the patched context only to the clients that need it"
)


def standard_context(protocol: ssl._SSLMethod) -> ssl.SSLContext:
    """Return a context of the standard library, which trusts nobody yet.

    Raises:
        UsageError: another package has changed the standard class itself, so that our settings would not hold.
    """
    context: ssl.SSLContext = _context_class()(protocol)
    if flaw := _flaw(context):
        raise UsageError(f"another package has patched ssl.SSLContext, so that it {flaw}", _HINT)
    return context


def driver_context() -> ssl.SSLContext:
    """Return a context for the blocking sockets of a store's driver, which trusts nobody yet.

    Raises:
        UsageError: as for ``standard_context``.
    """
    # The sockets of gevent and eventlet work only with the class that those packages put in place.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if _flaw(context):
        context = standard_context(ssl.PROTOCOL_TLS_CLIENT)
    # The authority that the user names may be an intermediate one.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def _flaw(context: ssl.SSLContext) -> str | None:
    """Return why our settings would not hold in a new context, or None if they would."""
    is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
    host = None if is_server else "tenure.invalid"
    trial = context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=is_server, server_hostname=host)
    if trial.context is not context:
        return "ignores tenure's TLS settings"
    if context.cert_store_stats()["x509"]:
        return "trusts further authorities"
    return None


@functools.cache
def _context_class() -> Any:
    builtin: Any = _ssl._SSLContext
    standard = next(each for each in builtin.__subclasses__() if each.__module__ == ssl.__name__)
    # The standard class's own properties look up ``ssl.SSLContext``, and recurse forever once it has been replaced.
    settings = {name: each for name, each in vars(builtin).items() if inspect.isdatadescriptor(each) and name[0] != "_"}
    return type("StandardContext", (standard,), settings)
