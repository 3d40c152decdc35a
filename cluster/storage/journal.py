"""The raft log as a list, in memory and on disk.

Names in mixedCase belong to the engine, which accepts any object with these methods as its journal.
"""

from __future__ import annotations

import logging
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from typing import Final, overload

from tenure.cluster._peer import JournalFields
from tenure.cluster.storage import journal_format as r
from tenure.cluster.storage.journal_format import Entry
from tenure.cluster.storage.meta import Meta
from tenure.cluster.storage.segments import SegmentLog

logger = logging.getLogger(__name__)

# So many take about 3 ms.
UNLOAD_MAX_ENTRIES: Final = 1 << 14


class MemoryLog:
    """A ``SegmentLog`` that keeps nothing, for nodes without a data directory."""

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


def _unheard(error: BaseException) -> None:
    logger.critical("journal.error_unheard error=%s", error)


class Journal(JournalFields):
    """The live entries ``(command, index, term)``, contiguous by index, and their copy on disk.

    Positions (``pos``) count from the first live entry. A change is durable when a later ``sync`` has called back.

    The first entries may be *old*: their commands are only on disk, and the list shows them empty. The others are *loaded*.

    After an I/O error the node must stop. The list in memory still works, but nothing becomes durable any more, no ``sync`` calls back, and
    ``flush`` raises.

    Attributes:
        loaded_bytes: the size of the loaded entries on disk.
        on_error: called once, on the loop, with the error that made the journal or the meta file unusable.
    """

    def __init__(
        self, log: SegmentLog | MemoryLog, meta: Meta, entries: Sequence[Entry] = (), starts: Sequence[int] = ()
    ) -> None:
        self._log = log
        self._meta = meta
        self._entries = list(entries)
        self._starts = list(starts)
        self._old_terms, self._old_sizes, self._old_starts = array("Q"), array("I"), array("Q")
        self._old_bytes = 0
        self._kept: list[Entry] = []
        self.loaded_bytes = sum(map(_size, self._entries))
        self.on_disk = isinstance(log, SegmentLog)
        self._reported = False
        self.on_error: Callable[[BaseException], None] = _unheard
        log.on_error = self.failed
        if self._starts:
            # Remove what the last process had no time to remove.
            log.drop_before(self._starts[0])

    def __len__(self) -> int:
        return len(self._old_terms) + len(self._entries)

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
        """The sizes of the first ``count`` commands."""
        old = self._old_sizes[:count]
        return [*old, *(len(command) for command, _, _ in self._entries[: count - len(old)])]

    @property
    def size_bytes(self) -> int:
        """The size of the live entries on disk."""
        return self._old_bytes + self.loaded_bytes

    @property
    def command_bytes(self) -> int:
        """The size of their commands."""
        return self.size_bytes - r.RECORD_BYTES * len(self)

    @property
    def syncs(self) -> tuple[int, float]:
        """See ``SegmentLog``."""
        return self._log.syncs, self._log.sync_s

    @property
    def unsettled_bytes(self) -> int:
        """The size of records that are not durable yet."""
        return max(0, self._log.end - self._log.settled)

    @property
    def durable_index(self) -> int:
        """The last index up to which all live entries are durable. It is below the first live entry if none is; 0: the log is empty."""
        if not self._entries:
            return 0
        return self._entries[0][1] - 1 + bisect_left(self._starts, self._log.settled)

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append one entry. Raises ValueError if ``index`` does not follow the last one."""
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
        index = self[pos][1]
        if old and pos <= old:
            raise ValueError(f"entry {index} is committed, and cannot be deleted")
        self._log.append(r.CUT, index, 0, b"")
        self._log.next_index = index
        self._forget(slice(0), slice(pos - old, None))

    def deleteEntriesTo(self, pos: int) -> None:
        """Delete the first ``pos`` entries. Whole segments are removed when the new head is durable.

        A finished ``snapshots.save`` must cover these entries. A head beyond the snapshot counts as damage at the next start.
        """
        pos = min(pos, len(self))
        if pos <= 0:
            return
        record = self._log.append(r.HEAD, self[0][1] + pos, 0, b"")
        self._forget(slice(pos), slice(max(0, pos - len(self._old_terms))))
        self._log.drop_before((self._old_starts or self._starts or [record])[0])

    def reset(self, entries: Sequence[Entry]) -> None:
        """Replace the whole log by ``entries``, contiguous by index. A crash leaves either the old log or the new one."""
        entries = [(bytes(command), index, term) for command, index, term in entries]
        for before, after in pairwise(entries):
            if after[1] != before[1] + 1:
                raise ValueError(f"entry {after[1]} cannot follow entry {before[1]}")
        first = entries[0][1] if entries else 0
        record = self._log.append(r.RESET, first, len(entries), r.encode_entries(entries))
        self._forget(slice(None), slice(0))
        self._entries[:] = entries
        self._starts[:] = [record] * len(entries)
        self.loaded_bytes = sum(map(_size, entries))
        self._log.next_index = entries[-1][1] + 1 if entries else 0
        self._log.drop_before(record)

    def clear(self) -> None:
        """Empty the log; any index may come next. Prefer ``reset``: a crash before the next ``add`` leaves the log empty."""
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
        self._kept = [entry for entry in self._kept if self._old_terms and entry[1] >= self[0][1]]

    # Old entries.

    @property
    def loaded_from(self) -> int:
        """The index of the first entry that is not old."""
        return self._entries[0][1]

    def in_memory(self) -> list[Entry]:
        """The old entries that ``unload`` has kept, and the loaded ones."""
        return self._kept + self._entries

    def unload(self, before: int, keep_bytes: int, keep_prefix: bytes) -> None:
        """Make the first entries old until ``keep_bytes`` are loaded. Only durable ones before the committed index ``before`` qualify.

        Those whose command begins with ``keep_prefix`` stay ``in_memory``.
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
        """Read old entries from ``index`` on: at most ``count``, and only until their commands reach ``full_bytes``. They stay old.

        ``done`` gets them on the loop, or an OSError or StorageDamaged.
        """
        assert isinstance(self._log, SegmentLog)
        pos = index - self[0][1]
        sums = list(accumulate(self._old_sizes[pos : pos + count]))
        starts = self._old_starts[pos : pos + min(len(sums), bisect_left(sums, full_bytes) + 1)]
        # The entries of a reset share one record.
        later = (
            each[at] for each in (self._old_starts, self._starts) if (at := bisect_right(each, starts[-1])) < len(each)
        )
        self._log.read(index, starts, next(later, self._log.settled), done)

    # Durability.

    def flush(self) -> None:
        """With durability "process", write all records to the kernel, where they survive kill -9. With "fsync" this does nothing.

        Nor does it while the next segment's file is being created: look at ``durable_index``, and ``sync`` if it lags behind.

        Raises:
            OSError: the write failed, which ``on_error`` reports, too. Do not acknowledge anything.
        """
        self._log.flush()

    def sync(self, done: Callable[[], None]) -> None:
        """Call ``done`` on the loop when all records so far are durable, possibly before this returns.

        All callers during a running sync share the next one. After an error or a close ``done`` is never called.
        """
        self._log.sync(done)

    def onOneSecondTimer(self) -> None:
        """Make all records durable and prove it. So only records of the last moments can ever be taken for torn."""
        self._log.seal()
        self._log.sync(_nothing)

    def _destroy(self) -> None:
        """Do nothing when the engine ends: closing the storage writes what is buffered."""

    def close(self) -> None:
        self._log.close()

    def failed(self, error: BaseException) -> None:
        """Report once that the storage is unusable."""
        if not self._reported:
            self._reported = True
            self.on_error(error)

    # Term, vote and commit index.

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        """Save both. Raises OSError: do not act on either then."""
        self._meta.save(term=term, voted_for=voted_for)

    def getCurrentTerm(self) -> int:
        return self._meta.term

    def getVotedForNodeId(self) -> str | None:
        return self._meta.voted_for

    def setRaftCommitIndex(self, index: int) -> None:
        """Do nothing. A stored commit index could be ahead of a log that lost its tail, and commit entries that no majority has."""

    def getRaftCommitIndex(self) -> int:
        """Return the first live index, which is certainly committed. The leader tells the rest."""
        return self[0][1] if self._entries else 1


def _size(entry: Entry) -> int:
    return r.RECORD_BYTES + len(entry[0])


def _nothing() -> None:
    return
