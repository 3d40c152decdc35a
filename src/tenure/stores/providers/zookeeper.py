"""The ZooKeeper adapter: ``zookeeper://USER:PASSWORD@HOST:2181,HOST:2181/PATH``.

For TLS, use ``zookeeper+tls://`` with the parameters ``ca``, ``certfile`` and ``keyfile``. The adapter uses kazoo. It
creates only persistent znodes, so leases do not depend on ZooKeeper sessions.

A znode's version restarts at zero when it is deleted and recreated, so a delayed swap could match the wrong document.
The adapter therefore uses the write id as the version. A znode's data starts with that id, and the znode has one child
named after the id, which each conditional write replaces.
"""

from __future__ import annotations

import contextlib
import logging
import socket
from collections.abc import Iterator
from typing import Any, Final

from tenure.core.promises import Promises
from tenure.runtime.errors import AuthenticationError, Unavailable, UsageError
from tenure.runtime.extras import extra
from tenure.runtime.threads import DaemonThread
from tenure.runtime.tls_contexts import driver_context
from tenure.stores.connections import Connections
from tenure.stores.providers._urls import parts
from tenure.stores.store import Document, Seen, Store

with extra("zookeeper"):
    from kazoo.client import KazooClient
    from kazoo.exceptions import AuthFailedError, NoAuthError, NodeExistsError, NoNodeError, RolledBackError
    from kazoo.handlers.threading import SequentialThreadingHandler
    from kazoo.security import make_digest_acl

PAGE: Final = 100
ID_BYTES: Final = 16
# kazoo logs the password at DEBUG level, so it gets a disabled logger outside the application's logger hierarchy.
_DISABLED_LOGGER: Final = logging.Logger("kazoo", logging.CRITICAL + 1)


class _Handler(SequentialThreadingHandler):  # type: ignore[misc]  # kazoo has no type annotations
    """Trusts only ``ca``, if it is given. kazoo would trust the system's authorities too."""

    def create_connection(self, **options: Any) -> Any:
        if not options["ca"]:
            return super().create_connection(**options)
        context = driver_context()
        context.load_verify_locations(options["ca"])
        if options["certfile"]:
            context.load_cert_chain(options["certfile"], options["keyfile"])
        with socket.create_connection(options["address"], options["timeout"]) as plain:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return context.wrap_socket(plain, server_hostname=options["hostname"])


def _disconnect(client: Any) -> None:
    """Stop the client on a separate thread, because kazoo can block for a long time if the server is unresponsive."""

    def stop() -> None:
        client.stop()
        client.close()

    thread = DaemonThread("tenure-store-closer", stop)
    thread.start()
    thread.join(0.1)


def _seen(data: bytes | None, now: float | None) -> Seen:
    data = data or b""
    return Seen(data[ID_BYTES:], data[:ID_BYTES].decode(errors="replace"), now)


def _children_version(status: Any) -> object:
    return status.ctime, status.pzxid, status.cversion


class ZookeeperStore(Store):
    """Stores each document in one persistent znode."""

    scans_in_order = True

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        found = parts(url, "ca", "certfile", "keyfile")
        if not found.hosts:
            raise UsageError("the URL has no host", "add one, such as 127.0.0.1:2181")
        if found.options and not found.tls("tls"):
            raise UsageError("the URL specifies a certificate but does not enable TLS", "add +tls to the URL scheme")
        self._arguments: dict[str, Any] = {"hosts": found.hosts, "use_ssl": found.tls("tls"), **found.options}
        if found.tls("tls"):
            # kazoo ignores the certificate unless a key file is passed too.
            self._arguments.update(
                check_hostname=True, keyfile=found.options.get("keyfile") or found.options.get("certfile")
            )
        if found.user:
            self._arguments["auth_data"] = [("digest", f"{found.user}:{found.password}")]
            self._arguments["default_acl"] = [make_digest_acl(found.user, found.password, all=True)]
        self._parent = f"/{found.path or 'tenure'}/{namespace}"
        self._connections: Connections[Any] = Connections(self._connect, _disconnect)
        self._listing: tuple[object, list[str]] = (None, [])

    def _connect(self, timeout: float) -> Any:
        client = KazooClient(
            **self._arguments,
            handler=_Handler(),
            logger=_DISABLED_LOGGER,
            connection_retry={"max_tries": -1, "max_delay": 1.0},
        )
        if not client.start_async().wait(timeout):
            _disconnect(client)
            raise Unavailable("timed out opening a ZooKeeper session; if you use TLS, check the certificates")
        return client

    @contextlib.contextmanager
    def _client(self, timeout: float) -> Iterator[Any]:
        try:
            with self._connections.lend(timeout) as client:
                yield client
        except (NoAuthError, AuthFailedError):
            raise AuthenticationError(
                f"this account is not allowed to access {self._parent}", "check the user and the password in the URL"
            ) from None

    def _path(self, key: str) -> str:
        return f"{self._parent}/~{key.replace('/', '~')}"

    def _catch_up(self, client: Any, timeout: float) -> Any:
        """Make a dummy write, so that the following reads are not stale on a follower. Return the parent's status."""
        try:
            return client.set_async(self._parent, b"").get(timeout=timeout)
        except NoNodeError:
            client.ensure_path_async(self._parent).get(timeout=timeout)
            return self._catch_up(client, timeout)

    def _children(self, client: Any, parent: Any, timeout: float) -> list[str]:
        """Return the names of all documents. They are only fetched again after one has been created or deleted."""
        version, children = self._listing
        if version != _children_version(parent):
            children, listed = client.get_children_async(self._parent, include_data=True).get(timeout=timeout)
            self._listing = (_children_version(listed), children)
        return children

    def open(self, timeout: float) -> Promises:
        self.read("root", timeout)
        return Promises("zookeeper", poll_interval=1.0)

    def read(self, key: str, timeout: float) -> Seen:
        with self._client(timeout) as client:
            now = self._catch_up(client, timeout).mtime / 1000
            try:
                data, _ = client.get_async(self._path(key)).get(timeout=timeout)
            except NoNodeError:
                return Seen(None, None, now)
            return _seen(data, now)

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        path = self._path(key)
        with self._client(timeout) as client:
            transaction = client.transaction()
            if version is not None:
                transaction.delete(f"{path}/{version}")
            if new is None:
                transaction.delete(path)
            else:
                (transaction.create if version is None else transaction.set_data)(path, new.id.encode() + new.value)
                transaction.create(f"{path}/{new.id}")
            results = transaction.commit_async().get(timeout=timeout)
            error = next(
                (each for each in results if isinstance(each, Exception) and type(each) is not RolledBackError), None
            )
            if error is None:
                now = next((each.mtime / 1000 for each in results if hasattr(each, "mtime")), None)
                return True, Seen(None, None, now) if new is None else Seen(new.value, new.id, now)
            if not isinstance(error, (NodeExistsError, NoNodeError)):
                raise error
        return False, self.read(key, timeout)

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        """Return one page of documents. The cursor is the list of remaining keys."""
        with self._client(timeout) as client:
            parent = self._catch_up(client, timeout)
            if not isinstance(cursor, list):
                start = "~" + prefix.replace("/", "~")
                children = self._children(client, parent, timeout)
                cursor = sorted(child[1:].replace("~", "/") for child in children if child.startswith(start))
            found = {}
            for key, reply in [(key, client.get_async(self._path(key))) for key in cursor[:PAGE]]:
                with contextlib.suppress(NoNodeError):
                    found[key] = _seen(reply.get(timeout=timeout)[0], None)
        return found, cursor[PAGE:] or None

    def clear(self, timeout: float) -> None:
        super().clear(timeout)
        with self._client(timeout) as client:
            client.delete_async(self._parent).get(timeout=timeout)

    def trim(self) -> None:
        self._connections.trim()

    def close(self) -> None:
        self._connections.close()
