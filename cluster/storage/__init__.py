"""A node's persistent state: its term and vote, the log, and snapshots, kept in files or in memory.

This package defines the file formats (see docs/internals/storage.md) and does not import the Raft code that uses them.
"""

from tenure.cluster.storage.damage import StorageDamaged as StorageDamaged
from tenure.cluster.storage.damage import UnknownFormat as UnknownFormat
from tenure.cluster.storage.journal import Journal as Journal
from tenure.cluster.storage.journal_format import INDEX as INDEX
from tenure.cluster.storage.journal_format import TERM as TERM
from tenure.cluster.storage.journal_format import Entry as Entry
from tenure.cluster.storage.meta import Meta as Meta
from tenure.cluster.storage.storage import Durability as Durability
from tenure.cluster.storage.storage import Storage as Storage
from tenure.cluster.storage.storage import open_storage as open_storage
