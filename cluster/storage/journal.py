"""The journal, which stores the Raft log and exposes it as a list.

The mixedCase method names are the journal interface that pysyncobj expects.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from typing import Final, overload

from tenure.cluster._peer import JournalFields
from tenure.cluster.storage import journal_format as r
from tenure.cluster.storage.journal_format import COMMAND, INDEX, Entry
from tenure.cluster.storage.meta import Meta
from tenure.cluster.storage.segments import SegmentLog
from tenure.runtime import logs

logger = logs.Logger(__name__)

# Evicting this many entries from memory takes about 3 ms.
UNLOAD_MAX_ENTRIES: Final = 1 << 14


class MemoryLog:
    """A replacement for ``SegmentLog`` that stores nothing, for nodes without a data directory."""

    def __init__(self) -> None:
        self.end = 0
        self.syncs = 0
        self.sync_s = 0.0
        self.settled = 1
        self.next_index = 0
        self.on_error: Callable[[BaseException], None] = lambda error: None

    def append(self, kind: int, index: int, term: int, data: bytes) -> int:
        return 0

    def flush(self) -> None:
        return

    def sync(self, done: Callable[[], None]) -> None:
        done()

    def seal(self) -> None:
        return

    def drop_before(self, position: int) -> None:
        return

    def close(self) -> None:
        return


def _log_unhandled_error(error: BaseException) -> None:
    logger.critical("journal.unhandled_error error=%s", error)


class Journal(JournalFields):
    """The log's entries, as ``(command, index, term)`` tuples with consecutive indexes, backed by files.

    Positions (``pos``) are relative to the first entry. A change is durable once a later ``sync`` has called its
    callback.

    To save memory, the oldest entries can be *unloaded*. Their commands are then only on disk, and appear as empty in
    the list.

    After an I/O error the node must stop. The in-memory list still works, but nothing becomes durable, ``sync`` never
    calls its callback, and ``flush`` raises the error.

    Attributes:
        loaded_bytes: the on-disk size of the entries that are in memory.
        on_error: called once, on the event loop, with the error that made the journal or the meta file unusable.
    """

    def __init__(
        self, log: SegmentLog | MemoryLog, meta: Meta, entries: Sequence[Entry] = (), starts: Sequence[int] = ()
    ) -> None:
        self._log = log
        self._meta = meta
        self._entries = list(entries)
        self._starts = list(starts)
        self._old_terms = array("Q")
        self._old_sizes = array("I")
        self._old_starts = array("Q")
        self._old_bytes = 0
        self._kept: list[Entry] = []
        self.loaded_bytes = sum(map(_size, self._entries))
        self.on_disk = isinstance(log, SegmentLog)
        self._reported = False
        self.on_error: Callable[[BaseException], None] = _log_unhandled_error
        log.on_error = self.failed
        if self._starts:
            # Remove obsolete segments that the previous process left behind.
            log.drop_before(self._starts[0])

    def __len__(self) -> int:
        return len(self._old_terms) + len(self._entries)

    @property
    def last_index(self) -> int:
        return self._entries[-1][INDEX]

    @overload
    def __getitem__(self, pos: int) -> Entry: ...
    @overload
    def __getitem__(self, pos: slice) -> list[Entry]: ...
    def __getitem__(self, pos: int | slice) -> Entry | list[Entry]:
        old = len(self._old_terms)
        if not old or pos == -1:
            return self._entries[pos]
        at = range(len(self))[pos]
        if isinstance(at, range):
            return (
                self._entries[at.start - old : at.stop - old : at.step]
                if old <= at.start <= at.stop
                else [self[each] for each in at]
            )
        return self._entries[at - old] if at >= old else (b"", self.loaded_from - old + at, self._old_terms[at])

    def command_sizes(self, count: int) -> list[int]:
        """Return the sizes of the first ``count`` commands."""
        old = self._old_sizes[:count]
        return [*old, *(len(command) for command, _, _ in self._entries[: count - len(old)])]

    @property
    def size_bytes(self) -> int:
        """The on-disk size of all entries."""
        return self._old_bytes + self.loaded_bytes

    @property
    def command_bytes(self) -> int:
        """The total size of all commands."""
        return self.size_bytes - r.RECORD_BYTES * len(self)

    @property
    def syncs(self) -> tuple[int, float]:
        """The number of syncs so far, and their total duration in seconds."""
        return self._log.syncs, self._log.sync_s

    @property
    def unsettled_bytes(self) -> int:
        """The size of records that are not durable yet."""
        return max(0, self._log.end - self._log.settled)

    @property
    def durable_index(self) -> int:
        """The index up to which all entries are durable.

        This is less than the first index if no entry is durable, and 0 if the log is empty.

        Is inlined or skipped by a compiled twin in ``ext/cluster/_fast_journal.pxi``.
        """
        if not self._entries:
            return 0
        return self._entries[0][INDEX] - 1 + bisect_left(self._starts, self._log.settled)

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append one entry. Raises ValueError if ``index`` does not follow the last one.

        Has a compiled twin in ``ext/cluster/_fast_journal.pxi``.
        """
        if self._log.next_index not in (0, index):
            raise ValueError(f"entry {index} cannot follow entry {self._log.next_index - 1}")
        self._starts.append(self._log.append(r.ENTRY, index, term, command))
        self._entries.append((command, index, term))
        self._log.next_index = index + 1
        self.loaded_bytes += r.RECORD_BYTES + len(command)

    def deleteEntriesFrom(self, pos: int) -> None:
        """Delete the entry at ``pos`` and all after it, because they conflict with the leader's log."""
        old = len(self._old_terms)
        if pos >= len(self):
            return
        index = self[pos][INDEX]
        if old and pos <= old:
            raise ValueError(f"cannot delete entry {index} because it is committed")
        self._log.append(r.CUT, index, 0, b"")
        self._log.next_index = index
        self._forget(slice(0), slice(pos - old, None))

    def deleteEntriesTo(self, pos: int) -> None:
        """Delete the first ``pos`` entries. Obsolete segments are removed once the deletion is durable.

        A completed ``snapshots.save`` must cover these entries, because a gap between the snapshot and the log is
        reported as corruption at the next start.
        """
        pos = min(pos, len(self))
        if pos <= 0:
            return
        record = self._log.append(r.HEAD, self[0][INDEX] + pos, 0, b"")
        self._forget(slice(pos), slice(max(0, pos - len(self._old_terms))))
        self._log.drop_before((self._old_starts or self._starts or [record])[0])

    def reset(self, entries: Sequence[Entry]) -> None:
        """Atomically replace the whole log with ``entries``, which must have consecutive indexes."""
        entries = [(bytes(command), index, term) for command, index, term in entries]
        for before, after in pairwise(entries):
            if after[INDEX] != before[INDEX] + 1:
                raise ValueError(f"entry {after[INDEX]} cannot follow entry {before[INDEX]}")
        first = entries[0][INDEX] if entries else 0
        record = self._log.append(r.RESET, first, len(entries), r.encode_entries(entries))
        self._forget(slice(None), slice(0))
        self._entries[:] = entries
        self._starts[:] = [record] * len(entries)
        self.loaded_bytes = sum(map(_size, entries))
        self._log.next_index = entries[-1][INDEX] + 1 if entries else 0
        self._log.drop_before(record)

    def clear(self) -> None:
        """Empty the log, so that any index may be added next.

        Prefer ``reset``, because a crash before the next ``add`` leaves the log empty.
        """
        self.reset(())

    def _forget(self, old: slice, loaded: slice) -> None:
        sizes = self._old_sizes[old]
        self._old_bytes -= sum(sizes) + r.RECORD_BYTES * len(sizes)
        self.loaded_bytes -= sum(map(_size, self._entries[loaded]))
        del (
            self._old_terms[old],
            self._old_sizes[old],
            self._old_starts[old],
            self._entries[loaded],
            self._starts[loaded],
        )
        self._kept = [entry for entry in self._kept if self._old_terms and entry[INDEX] >= self[0][INDEX]]

    # Evicting old entries from memory, and reading them back from disk.

    @property
    def loaded_from(self) -> int:
        """The index of the first entry that is still in memory."""
        return self._entries[0][INDEX]

    def in_memory(self) -> list[Entry]:
        """Return the entries whose commands are in memory: those that ``unload`` retained, and the loaded ones."""
        return self._kept + self._entries

    def unload(self, before: int, keep_bytes: int, keep_prefix: bytes) -> None:
        """Unload the oldest entries until only ``keep_bytes`` remain loaded.

        Only durable entries before the committed index ``before`` are unloaded. Entries whose command starts with
        ``keep_prefix`` remain available through ``in_memory``.
        """
        count = min(min(before, self.durable_index) - self.loaded_from, UNLOAD_MAX_ENTRIES)
        done = size = 0
        for command, index, term in self._entries[: max(0, count)]:
            if self.loaded_bytes - size <= keep_bytes:
                break
            if command.startswith(keep_prefix):
                self._kept.append((command, index, term))
            self._old_terms.append(term)
            self._old_sizes.append(len(command))
            size += r.RECORD_BYTES + len(command)
            done += 1
        self._old_starts.extend(self._starts[:done])
        del self._entries[:done], self._starts[:done]
        self._old_bytes += size
        self.loaded_bytes -= size

    def load(
        self, index: int, count: int, full_bytes: int, done: Callable[[list[Entry], BaseException | None], None]
    ) -> None:
        """Read up to ``count`` unloaded entries from disk, starting at ``index``, without keeping them in memory.

        Reading stops once the commands reach ``full_bytes``. ``done`` is called on the event loop with the entries, or
        with an OSError or StorageDamaged.
        """
        assert isinstance(self._log, SegmentLog)
        pos = index - self[0][INDEX]
        sums = list(accumulate(self._old_sizes[pos : pos + count]))
        starts = self._old_starts[pos : pos + min(len(sums), bisect_left(sums, full_bytes) + 1)]
        # Find where the last record ends. All entries of a reset share one record, so skip equal positions.
        later = (
            each[at] for each in (self._old_starts, self._starts) if (at := bisect_right(each, starts[-1])) < len(each)
        )
        self._log.read(index, starts, next(later, self._log.settled), done)

    # Flushing and syncing to disk.

    def flush(self) -> None:
        """Write all buffered records to the kernel, so that they survive ``kill -9``.

        This applies only to durability "process". It does nothing with durability "fsync", or while the next segment
        file is being created. Check ``durable_index`` afterward, and call ``sync`` if it is behind.

        Has a compiled twin in ``ext/cluster/_fast_journal.pxi``.

        Raises:
            OSError: the write failed, so the entries must not be acknowledged. ``on_error`` is called as well.
        """
        self._log.flush()

    def sync(self, done: Callable[[], None]) -> None:
        """Call ``done`` on the event loop once all records so far are durable, possibly before this method returns.

        Calls made during a running sync share the next one (group commit). ``done`` is never called after an error or
        after ``close``.

        Has a compiled twin in ``ext/cluster/_fast_journal.pxi``.
        """
        self._log.sync(done)

    def onOneSecondTimer(self) -> None:
        """Sync all records, and append a SEAL record that marks the synced ones as durable.

        Without that marker, later corruption of those records could be mistaken for a torn write.
        """
        self._log.seal()
        self._log.sync(_nothing)

    def _destroy(self) -> None:
        """Do nothing when pysyncobj shuts down, because closing the storage writes any buffered records."""

    def close(self) -> None:
        self._log.close()

    def failed(self, error: BaseException) -> None:
        """Report that the storage is unusable, unless that was already reported."""
        if not self._reported:
            self._reported = True
            self.on_error(error)

    # Storing the Raft term and vote. The commit index is not stored.

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        """Save the term and the vote. If this raises OSError, the node must not act on either."""
        self._meta.save(term=term, voted_for=voted_for)

    def getCurrentTerm(self) -> int:
        return self._meta.term

    def getVotedForNodeId(self) -> str | None:
        return self._meta.voted_for

    def setRaftCommitIndex(self, index: int) -> None:
        """Do nothing, because the commit index is deliberately not stored.

        If the log lost its tail, a stored commit index could cover entries that no majority has.
        """

    def getRaftCommitIndex(self) -> int:
        """Return the first index, which is always committed. The node learns the real commit index from the leader."""
        return self[0][INDEX] if self._entries else 1


def _size(entry: Entry) -> int:
    return r.RECORD_BYTES + len(entry[COMMAND])


def _nothing() -> None:
    return
