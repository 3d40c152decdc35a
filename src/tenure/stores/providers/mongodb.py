"""The MongoDB adapter: ``mongodb://`` or ``mongodb+srv://``, with the standard connection string options.

It uses PyMongo. Regardless of the URL's options, writes use the majority write concern and reads are linearizable.
"""

from __future__ import annotations

import contextlib
import difflib
from collections.abc import Iterator
from typing import Any, Final

from tenure.core.promises import Promises
from tenure.runtime.errors import AuthenticationError, Unavailable, UsageError
from tenure.runtime.extras import extra
from tenure.stores.providers._urls import COMMON_PARAMETERS, split
from tenure.stores.store import Document, Seen, Store

with extra("mongodb"):
    import pymongo
    from pymongo.errors import ConfigurationError, DuplicateKeyError, OperationFailure, ServerSelectionTimeoutError
    from pymongo.read_concern import ReadConcern
    from pymongo.uri_parser import split_options

PAGE: Final = 250
# PyMongo cannot close idle connections on demand, so instead of implementing ``trim``, the adapter lets them time out.
IDLE_MS = 10_000
_UNAUTHORIZED = 13
_WRONG_PASSWORD = 18


def _invalid_url(error: Exception | str) -> UsageError:
    return UsageError(f"invalid MongoDB URL: {error}", "check it against MongoDB's connection string format")


def _must_be_valid(parameter: str) -> bool:
    """A URL is often shared with other drivers, whose parameters do no harm. A mistake in TLS or in ours does."""
    name = parameter.partition("=")[0].lower()
    return name.startswith(("tls", "ssl")) or bool(difflib.get_close_matches(name, COMMON_PARAMETERS, cutoff=0.8))


class MongodbStore(Store):
    """Stores documents in the collection ``tenure_documents``."""

    scans_in_order = True

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        # The client would only warn of an invalid parameter, and then ignore it.
        for parameter in filter(_must_be_valid, split(url).parameters):
            try:
                split_options(parameter, warn=False)
            except (ConfigurationError, ValueError, OSError) as error:
                raise _invalid_url(f"parameter {parameter.partition('=')[0]}: {error}") from None
        self._url = url
        self._client: Any = None
        self._documents: Any = None
        self._linearizable: Any = None

    @contextlib.contextmanager
    def _with_timeout(self, timeout: float) -> Iterator[None]:
        try:
            with pymongo.timeout(timeout):
                yield
        except ServerSelectionTimeoutError as error:
            raise Unavailable(str(error).partition(", Timeout:")[0]) from None
        except OperationFailure as error:
            if error.code in (_UNAUTHORIZED, _WRONG_PASSWORD):
                reason = (error.details or {}).get("errmsg", "").partition(" to execute")[0]
                raise AuthenticationError(
                    reason, "check the user, the password and authSource; the user needs the role readWrite"
                ) from None
            raise

    def open(self, timeout: float) -> Promises:
        if self._client is None:
            try:
                self._client = pymongo.MongoClient(
                    self._url,
                    connect=False,
                    tz_aware=True,
                    minPoolSize=0,
                    maxPoolSize=self.max_connections,
                    maxIdleTimeMS=IDLE_MS,
                    # The streaming mode would use two monitoring connections per member instead of one.
                    serverMonitoringMode="poll",
                    retryWrites=False,
                    retryReads=False,
                )
            except (ConfigurationError, ValueError, OSError) as error:
                raise _invalid_url(error) from None
        with self._with_timeout(timeout):
            hello = self._client.admin.command("hello")
        is_mongos = hello.get("msg") == "isdbgrid"
        self.clock_source = "gateway" if is_mongos else "database"
        # A standalone server supports only the default read concern.
        replicated = "setName" in hello or is_mongos
        self._documents = self._client.get_default_database("tenure").get_collection(
            "tenure_documents",
            read_preference=pymongo.ReadPreference.PRIMARY,
            write_concern=pymongo.WriteConcern("majority", j=True),
            read_concern=ReadConcern("majority" if replicated else None),
        )
        self._linearizable = self._documents.with_options(
            read_concern=ReadConcern("linearizable" if replicated else None)
        )
        self.read("root", timeout)
        return Promises("mongodb", poll_interval=1.0)

    def read(self, key: str, timeout: float) -> Seen:
        with self._with_timeout(timeout):
            found = self._linearizable.find_one({"_id": f"{self.namespace}/{key}"})
            now = self._client.admin.command("hello")["localTime"].timestamp()
        return Seen(None, None, now) if found is None else Seen(found["value"].encode(), found["version"], now)

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        old = {"_id": f"{self.namespace}/{key}", "version": version}
        with self._with_timeout(timeout), contextlib.suppress(DuplicateKeyError):
            if new is None:
                if self._documents.delete_one(old).deleted_count:
                    return True, Seen(None, None, None)
            else:
                written = {**old, "version": new.id, "value": new.value.decode()}
                if (
                    self._documents.insert_one(written)
                    if version is None
                    else self._documents.replace_one(old, written).matched_count
                ):
                    return True, Seen(new.value, new.id, None)
        return False, self.read(key, timeout)

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        start = f"{self.namespace}/"
        between = {"$gte": start + prefix, "$gt": f"{start}{cursor or ''}", "$lt": f"{start}{prefix}~"}
        with self._with_timeout(timeout):
            page = list(self._documents.find({"_id": between}, sort=[("_id", 1)], limit=PAGE))
        found = {each["_id"].removeprefix(start): Seen(each["value"].encode(), each["version"], None) for each in page}
        return found, max(found) if len(found) == PAGE else None

    def close(self) -> None:
        if self._client is not None:
            # Closing contacts the server to end its sessions, so limit the wait in case the server is down.
            with pymongo.timeout(0.2):
                self._client.close()
