"""Leases and records on an existing database, such as PostgreSQL or Redis.

To use a store, pass its URL to ``tenure.connect``. To support another database, subclass ``Store``, register the class
in the entry point group ``tenure.stores``, and test it with ``tenure.testing.StoreContract``.
"""

from tenure.core.index import Position as Position
from tenure.core.index import QueueSize as QueueSize
from tenure.core.index import Want as Want
from tenure.stores.connections import Connections
from tenure.stores.store import (
    FIRST_EPOCH,
    Document,
    EpochInfo,
    Seen,
    Store,
)
from tenure.stores.store import WAITING_LIST as WAITING_LIST
from tenure.stores.store import Answer as Answer
from tenure.stores.store import Listed as Listed
from tenure.stores.store import Read as Read
from tenure.stores.store import Reserved as Reserved
from tenure.stores.store import Swap as Swap

__all__ = [
    "FIRST_EPOCH",
    "Connections",
    "Document",
    "EpochInfo",
    "Seen",
    "Store",
]
