"""Leases on a store that you already run. To use one, give its URL to ``tenure.connect``.

To add a store, write a ``Store``, name it in the entry point group ``tenure.stores``, and test it with ``tenure.testing.StoreContract``.
"""

from tenure.stores.connections import Connections
from tenure.stores.store import FIRST_EPOCH, Answer, Document, EpochInfo, Read, Seen, Store, Swap

__all__ = ["FIRST_EPOCH", "Answer", "Connections", "Document", "EpochInfo", "Read", "Seen", "Store", "Swap"]
