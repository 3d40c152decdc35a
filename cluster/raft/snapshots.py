"""Loads snapshots at startup, creates them to compact the log, and transfers them to lagging followers."""

from __future__ import annotations

import zlib
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from math import inf
from typing import Any, Final

from tenure.cluster._peer import CompactionFields, SnapshotReceiverFields
from tenure.cluster.platform.ports import Content
from tenure.cluster.raft import messages as m
from tenure.cluster.raft.config import PIECE_BYTES, PIECES_IN_FLIGHT_MAX, SNAPSHOT_MAX_BYTES
from tenure.cluster.raft.follower import FollowerLog
from tenure.cluster.raft.formats import MEMBERS_PREFIX, MemberList, SnapshotDecoder, encode_snapshot
from tenure.cluster.raft.members import Members
from tenure.cluster.raft.progress import Outgoing, Peer, SendingClock, Transfer
from tenure.cluster.raft.pysyncobj_engine import LEADER, PysyncobjEngine
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.raft.runtime import Runtime
from tenure.cluster.storage import INDEX, TERM, Journal, StorageDamaged, UnknownFormat
from tenure.cluster.storage.snapshots import Done, SnapshotBlock
from tenure.runtime import logs

logger = logs.Logger(__name__)

STAGGER: Final = 0.5
LOG_TO_SNAPSHOT_RATIO: Final = 2
"""Between two snapshots, the log must grow by this multiple of the snapshot size, to limit the snapshot overhead."""

LOADED_FRACTION: Final = 1 / 16
"""The fraction of ``compact_bytes`` kept in memory. Older entries are read from disk if a follower needs them."""

DROP_SLICE_ENTRIES: Final = 1 << 14
"""Maximum entries deleted in one step of compaction. Deleting half a million would take longer than a heartbeat."""

HOLD_FACTOR: Final = 4
"""Snapshot transfers can delay log compaction until the log reaches this multiple of ``compact_bytes``."""


# Safeguard "startup_recovery": a crash during log compaction does not lose acknowledged entries.
def restore(runtime: Runtime) -> tuple[int, MemberList | None]:
    """Load the newest snapshot, and keep the log entries that follow it.

    pysyncobj clears the whole log if the snapshot is newer than the log's first entry, so a crash between writing the
    snapshot and compacting the log loses acknowledged entries. It also ignores an unreadable snapshot.

    Returns:
        The applied index, and the members at that index if there was a snapshot.

    Raises:
        StorageDamaged: the snapshot cannot be loaded, or there is a gap between the snapshot and the log.
    """
    journal = runtime.journal
    newest = runtime.storage.snapshots.open_latest()
    if newest is None:
        if len(journal) and journal[0][INDEX] != 1:
            raise StorageDamaged(
                "journal",
                0,
                f"the log begins at index {journal[0][INDEX]}, but there is no snapshot of earlier entries",
            )
        return 1, None
    index = newest.index
    decoder = SnapshotDecoder(runtime.machine, newest.size)
    for block in newest.blocks():
        decoder.feed(block.data)
    try:
        content = decoder.restore()
    except ValueError as error:
        raise UnknownFormat(f"snapshot of index {index}", 0, str(error)) from None
    if (content.index, content.term) != (index, newest.term):
        why = f"the snapshot header has index {content.index} and term {content.term}"
        raise StorageDamaged(f"snapshot of index {index}", 0, why)
    _align_log(journal, index, newest.term)
    return index, content.member_list


def _align_log(journal: Journal, index: int, term: int) -> None:
    """Make the log consistent with the snapshot, so that it contains the snapshot's last entry."""
    first, last = (journal[0][INDEX], journal.last_index) if len(journal) else (0, 0)
    if first <= index <= last and journal[index - first][TERM] == term:
        return
    if first == index + 1:
        journal.reset([(b"", index, term), *journal[:]])
        return
    if first > index:
        raise StorageDamaged("journal", 0, f"the log begins at index {first}, but the snapshot ends at {index}")
    logger.warning(
        "raft.log_replaced first=%d last=%d snapshot=%d discarding the log because the snapshot supersedes it",
        first,
        last,
        index,
    )
    journal.reset([(b"", index, term)])


def _save(runtime: Runtime, index: int, term: int, encode: Callable[[], Content], done: Done) -> None:
    """Call ``encode`` in the worker thread, save the snapshot that it returns, and call ``done`` with any error."""
    encoded: list[Content] = []

    def work() -> None:
        data = encode()
        # On disk, the snapshot is written block by block, which avoids a second copy in memory.
        encoded.append(data if runtime.journal.on_disk else data[:])

    def write(error: BaseException | None) -> None:
        if error is None:
            runtime.storage.snapshots.save(index, term, encoded[0], partial(runtime.guard, done))
        else:
            done(error)

    runtime.env.on_work_thread(work, partial(runtime.guard, write))


class SnapshotSender:
    """Sends snapshots to followers in pipelined chunks, starting from the offset that each follower reports.

    A snapshot is identified by its index, term, size and checksum, so a transfer can resume after a reconnect, even
    with a different leader. Each transfer has one block of the file in memory, which is read in the worker thread.
    """

    def __init__(
        self, runtime: Runtime, engine: PysyncobjEngine, log: RaftLog, members: Members, stamps: SendingClock
    ) -> None:
        self._runtime = runtime
        self._engine = engine
        self._log = log
        self._members = members
        self._stamps = stamps
        self._outgoing: Outgoing | None = None
        self._loading = False

    def begin(self, peer: Peer) -> None:
        """Start sending the newest snapshot. If it has to be read from disk first, the transfer starts afterward."""
        peer.open = False
        peer.in_flight.clear()
        outgoing = self._outgoing
        if outgoing is None or outgoing.index < self._runtime.storage.snapshots.index:
            # Cancel any older transfer. Its final acknowledgment would be ignored, because ``peer.next`` was reset.
            peer.transfer = None
            self._load_newest()
            return
        peer.next = outgoing.index + 1
        peer.transfer = Transfer(outgoing, outgoing.first)
        self._retain_files()
        logger.info(
            "raft.snapshot_send node=%s to=%s index=%d bytes=%d",
            self._runtime.node_id,
            peer.id,
            outgoing.index,
            outgoing.stored.size,
        )
        self.query_progress(peer)

    def _load_newest(self) -> None:
        """Verify the newest snapshot and compute its checksum in a worker thread, because it may be large."""
        if self._loading:
            return
        self._loading = True
        read: list[Outgoing | None] = []

        def work() -> None:
            newest = self._runtime.storage.snapshots.open_latest()
            if newest is None:
                read.append(None)
                return
            blocks = newest.blocks()
            first = next(blocks)
            crc = zlib.crc32(first.data)
            for block in blocks:
                crc = zlib.crc32(block.data, crc)
            read.append(Outgoing(newest, crc, first))

        self._runtime.env.on_work_thread(work, partial(self._runtime.guard, self._loaded, read))

    def _loaded(self, read: list[Outgoing | None], error: BaseException | None) -> None:
        self._loading = False
        if error is not None:
            self._read_failed(error)
        elif read[0] is None:
            self._runtime.stop(
                f"the log begins at index {self._log.first}, but there is no snapshot of earlier entries"
            )
        elif self._engine.role == LEADER:
            self._outgoing = read[0]
            for peer in self._members.followers:
                if peer.connected and not peer.open and peer.transfer is None and peer.next <= self._log.first:
                    self.begin(peer)

    def _read_failed(self, error: BaseException) -> None:
        if isinstance(error, StorageDamaged):
            self._runtime.stop(str(error))
        else:
            # Most likely, a newer snapshot replaced the file before the transfer had started.
            logger.warning("raft.snapshot_read_failed node=%s error=%s", self._runtime.node_id, error)

    def query_progress(self, peer: Peer) -> None:
        """Query how many bytes of the snapshot the follower has received."""
        self._send_piece(peer, b"")

    def _send_piece(self, peer: Peer, data: bytes) -> None:
        transfer = peer.transfer
        assert transfer is not None
        snapshot = transfer.snapshot
        # Give each message a unique timestamp, so that the response to the latest one can be identified.
        peer.sent_at = self._stamps.after(peer.sent_at)
        message = m.encode(
            m.PIECE,
            self._engine.term,
            peer.sent_at,
            self._log.commit_index,
            snapshot.index,
            snapshot.stored.term,
            snapshot.stored.size,
            snapshot.crc,
            transfer.sent,
            data,
        )
        transfer.sent += len(data)
        self._runtime.send(peer.id, message)

    def on_piece_ack(self, peer: Peer, message: list[Any]) -> None:
        _, _, sent, index, crc, have, voter = message
        if self._engine.role != LEADER:
            return
        peer.voter = voter
        if sent > peer.answered:
            peer.answered = sent
        transfer = peer.transfer
        if transfer is None or (transfer.snapshot.index, transfer.snapshot.crc) != (index, crc):
            return
        transfer.had = min(max(have, 0), transfer.snapshot.stored.size)
        if sent >= peer.sent_at or transfer.sent < transfer.had:
            # Continue from the follower's offset. Either it has processed all chunks and dropped some, or it already
            # received more over an earlier connection.
            transfer.sent = transfer.had
        self._send_pieces(peer, transfer)

    def _send_pieces(self, peer: Peer, transfer: Transfer) -> None:
        size = transfer.snapshot.stored.size
        while transfer.sent < size and transfer.sent - transfer.had < PIECES_IN_FLIGHT_MAX * PIECE_BYTES:
            at = transfer.sent - transfer.block.start
            if not 0 <= at < len(transfer.block.data):
                self._read_block(peer, transfer)
                return
            self._send_piece(peer, transfer.block.data[at : at + PIECE_BYTES])

    def _read_block(self, peer: Peer, transfer: Transfer) -> None:
        if transfer.reading:
            return
        transfer.reading = True
        offset = transfer.sent
        read: list[SnapshotBlock] = []
        self._runtime.env.on_work_thread(
            lambda: read.append(transfer.snapshot.stored.block_at(offset)),
            partial(self._runtime.guard, self._block_read, peer, transfer, read),
        )

    def _block_read(
        self, peer: Peer, transfer: Transfer, read: list[SnapshotBlock], error: BaseException | None
    ) -> None:
        if peer.transfer is not transfer:
            return
        if error is not None:
            self._read_failed(error)
            # The next heartbeat starts a transfer of the newest snapshot.
            peer.transfer = None
            peer.next = self._log.first
            return
        transfer.block = read[0]
        transfer.reading = False
        self._send_pieces(peer, transfer)

    def needed_after(self) -> int:
        """Return the index after which entries must be kept for followers that are receiving a snapshot.

        Without those entries, such a follower would immediately need another snapshot.
        """
        needed = self._log.applied_index
        if self._runtime.journal.size_bytes < HOLD_FACTOR * self._runtime.config.compact_bytes:
            for peer in self._members.followers:
                if peer.transfer is not None and peer.transfer.snapshot.index < needed:
                    needed = peer.transfer.snapshot.index
        return needed

    def release_unused(self) -> None:
        """Release the snapshots that no follower needs."""
        if not self._loading and all(peer.transfer is None for peer in self._members.followers):
            self._outgoing = None
        self._retain_files()

    def _retain_files(self) -> None:
        """Keep the files that are being sent, so that a slow transfer can finish while newer snapshots are saved."""
        self._runtime.storage.snapshots.retain(
            peer.transfer.snapshot.index for peer in self._members.followers if peer.transfer is not None
        )

    def stop(self) -> None:
        """Cancel all transfers after losing leadership, because they use disk space and block log compaction."""
        self._outgoing = None
        for peer in self._members.peers.values():
            peer.transfer = None
        self._retain_files()


class Compaction(CompactionFields):
    """Saves a snapshot when the log has grown enough, then deletes the entries that the snapshot covers.

    The most recent entries (the tail) are kept, so that slightly lagging followers do not need a full snapshot.

    Attributes:
        snapshot_s: how many seconds the last snapshot took, or 0 if there has been none.
    """

    def __init__(self, runtime: Runtime, log: RaftLog, members: Members, sender: SnapshotSender) -> None:
        self._runtime = runtime
        self._log = log
        self._journal = runtime.journal
        self._members = members
        self._sender = sender
        self._saving = False
        self._started = 0.0
        self.snapshot_s = 0.0
        config = runtime.config
        # Stagger the threshold per node. All logs grow at the same rate and a snapshot slows a node down, so a majority
        # would otherwise be slow at the same time.
        rank = config.members.index(config.node_id) / len(config.members)
        self._stagger = 1.0 + rank * STAGGER
        self._compact_at = int(config.compact_bytes * self._stagger)
        self._snapshot_bytes = 0
        self._loaded_max = config.compact_bytes * LOADED_FRACTION if self._journal.on_disk else inf

    def compact_if_due(self) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_path.pxi``."""
        if self._journal.loaded_bytes > self._loaded_max and not self._log.installing:
            # Evict slightly more entries from memory than necessary, so that this does not run after every entry.
            self._journal.unload(self._log.applied_index, int(self._loaded_max * 0.9), MEMBERS_PREFIX)
        if self._journal.size_bytes < self._compact_at or self._saving or self._log.installing or self._runtime.stopped:
            return
        # A snapshot saves no space if the state has grown as fast as the log.
        worthwhile = LOG_TO_SNAPSHOT_RATIO * self._runtime.machine.estimated_bytes()
        self._compact_at = max(self._compact_at, int(worthwhile * self._stagger))
        # A snapshot must include the member list, which a node only knows after it has joined.
        if self._journal.size_bytes >= self._compact_at and self._members.joined:
            self.compact()

    def compact(self) -> None:
        index = self._log.applied_index
        if index <= self._runtime.storage.snapshots.index:
            return
        term = self._log.term_at(index)
        self._saving = True
        self._started = self._runtime.clock()
        frozen = self._runtime.machine.freeze()
        listed = self._members.lists[0]

        def encode() -> Content:
            data = encode_snapshot(index, term, listed.names, frozen(), listed.voters, listed.incarnations)
            self._snapshot_bytes = len(data)
            return data

        _save(self._runtime, index, term, encode, partial(self._saved, index))

    def _saved(self, index: int, error: BaseException | None) -> None:
        if error is not None:
            # Keep the whole log, and retry after it has grown by another compaction interval.
            logger.error("raft.snapshot_failed node=%s index=%d error=%s", self._runtime.node_id, index, error)
            self._compacted()
            return
        self.snapshot_s = self._runtime.clock() - self._started
        if index >= self._log.first:
            self._drop_head(index, min(index, self._sender.needed_after()))
        else:
            self._compacted()

    def _compacted(self) -> None:
        self._saving = False
        config = self._runtime.config
        growth = max(config.compact_bytes - config.tail_bytes, LOG_TO_SNAPSHOT_RATIO * self._snapshot_bytes)
        self._compact_at = self._journal.size_bytes + growth

    def _drop_head(self, index: int, through: int) -> None:
        """Delete the entries covered by the snapshot at ``index``, except for the tail and those after ``through``.

        The entry just before the retained ones also stays, for the consistency check of appends. Deletion happens in
        slices, so that a leader with a long log can still send heartbeats. The log is consistent with the snapshot
        after each slice.
        """
        if not self._log.installing:
            journal = self._journal
            log = self._log
            sizes = journal.command_sizes(max(0, min(through - log.first, DROP_SLICE_ENTRIES) + 1))
            spare = journal.command_bytes - self._runtime.config.tail_bytes
            pos = bisect_right(list(accumulate(sizes)), spare) - 1
            if pos > 0:
                journal.deleteEntriesTo(pos)
                log.first = journal[0][INDEX]
            if pos == DROP_SLICE_ENTRIES:
                self._runtime.soon(self._drop_head, index, through)
                return
            logger.info("raft.compacted node=%s snapshot=%d first=%d", self._runtime.node_id, index, log.first)
        self._compacted()


@dataclass(frozen=True, slots=True)
class Identity:
    """Identifies the snapshot that a chunk belongs to."""

    index: int
    term: int
    size: int
    crc: int


class SnapshotReceiver(SnapshotReceiverFields):
    """Receives and installs the leader's snapshot.

    Each chunk is loaded into a new state as it arrives, so the snapshot itself is never in memory. After the last one,
    that state replaces the old one and is written to disk. Only then is the log trimmed and the snapshot acknowledged,
    so a crash before that leaves the old snapshot and the old log intact. During the write, the follower responds to
    heartbeats but accepts no entries.
    """

    def __init__(
        self, runtime: Runtime, engine: PysyncobjEngine, log: RaftLog, members: Members, follower: FollowerLog
    ) -> None:
        self._runtime = runtime
        self._engine = engine
        self._log = log
        self._members = members
        self._follower = follower
        self._incoming: Identity | None = None
        self._decoder: SnapshotDecoder | None = None
        self._waits_for_space: Identity | None = None

    @property
    def received(self) -> int:
        """How many bytes of an incomplete snapshot have arrived."""
        return self._decoder.received if self._decoder else 0

    def on_piece(self, peer: Peer, message: list[Any]) -> None:
        _, term, sent, commit, index, index_term, size, crc, offset, data = message
        follower = self._follower
        log = self._log
        if not follower.accept_leader(peer, term, sent):
            return
        # Unlike an append, a snapshot chunk does not confirm that any further entries match the leader's log.
        follower.learn_commit(commit, log.commit_index)
        if self._is_obsolete(index):
            follower.answer(peer, sent, min(index, log.durable_index), True)
            return
        if log.installing or size > SNAPSHOT_MAX_BYTES:
            follower.answer(peer, sent, 0, True)
            return
        identity = Identity(index, index_term, size, crc)
        decoder = self._collect(identity, offset, data)
        if decoder.received < size:
            answer = m.encode(m.PIECE_ACK, term, sent, index, crc, decoder.received, self._members.acknowledges())
            self._runtime.send(peer.id, answer)
            return
        if not self._has_space(identity):
            # The leader keeps querying the progress, and each query checks the free space again.
            follower.answer(peer, sent, 0, True)
            return
        self._incoming = self._decoder = None
        self._install(peer, sent, identity, decoder)

    # Safeguard "chunk_order": missing or repeated chunks cannot corrupt a snapshot.
    def _collect(self, identity: Identity, offset: int, data: bytes) -> SnapshotDecoder:
        """Accept a chunk only if it has the next expected offset. A chunk of another snapshot restarts the transfer.

        pysyncobj's chunks have no offset, so after a quick reconnect it can assemble a corrupt snapshot.
        """
        if self._decoder is None or self._incoming != identity:
            self._discard(self._decoder)
            self._incoming = identity
            self._decoder = SnapshotDecoder(self._runtime.machine, identity.size)
        if offset == self._decoder.received and offset + len(data) <= identity.size:
            self._decoder.feed(data)
        return self._decoder

    def _discard(self, decoder: SnapshotDecoder | None) -> None:
        if decoder is not None:
            self._runtime.env.on_work_thread(decoder.discard, lambda error: None)

    # Safeguard "snapshot_keeps_log": an old snapshot cannot roll back this node's state.
    def _is_obsolete(self, index: int) -> bool:
        """Return whether a snapshot at ``index`` is already covered by committed entries and must not be installed."""
        return index <= self._log.commit_index

    def drop_obsolete(self) -> None:
        """Discard a partly received snapshot if this node has caught up from another leader's log instead.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        if self._incoming is not None and self._is_obsolete(self._incoming.index):
            self._discard(self._decoder)
            self._incoming = self._decoder = None

    def _has_space(self, identity: Identity) -> bool:
        if self._runtime.storage.snapshots.fits(identity.size):
            return True
        if self._waits_for_space != identity:
            self._waits_for_space = identity
            logger.error(
                "raft.snapshot_no_space node=%s index=%d bytes=%d "
                "hint=free enough disk space for the snapshot and one journal segment",
                self._runtime.node_id,
                identity.index,
                identity.size,
            )
        return False

    def _install(self, peer: Peer, sent: float, identity: Identity, decoder: SnapshotDecoder) -> None:
        index = identity.index
        log = self._log
        if not self._load(identity, decoder):
            self._discard(decoder)
            return
        log.applied_index = log.commit_index = log.installing = index
        logger.info(
            "raft.snapshot_installed node=%s index=%d term=%d bytes=%d",
            self._runtime.node_id,
            index,
            identity.term,
            identity.size,
        )
        frozen = self._runtime.machine.freeze()

        def encode() -> Content:
            decoder.discard()
            # Identical states produce identical bytes, so this is the snapshot that the leader sent.
            return decoder.encode(frozen())

        done = partial(self._saved, identity, peer, peer.connected_at, self._engine.term, sent)
        _save(self._runtime, index, identity.term, encode, done)

    # Safeguard "reject_bad_snapshot": a snapshot that failed to load is never acknowledged.
    def _load(self, identity: Identity, decoder: SnapshotDecoder) -> bool:
        """Replace the state with a received snapshot, and return whether that succeeded.

        After a checksum mismatch the leader sends the snapshot again. Any other failure stops the node. pysyncobj would
        log the error and acknowledge its own last index.
        """
        if decoder.crc != identity.crc:
            logger.error(
                "raft.snapshot_damaged node=%s index=%d checksum mismatch; the leader will send the snapshot again",
                self._runtime.node_id,
                identity.index,
            )
            return False
        try:
            content = decoder.restore()
        except ValueError as error:
            self._runtime.stop(f"cannot load the Raft leader's snapshot at index {identity.index}: {error}")
            return False
        self._members.from_snapshot = content.member_list
        return True

    def _saved(
        self, identity: Identity, peer: Peer, connected_at: float, term: int, sent: float, error: BaseException | None
    ) -> None:
        """Once the snapshot is durable, trim the log, sync it and acknowledge the snapshot."""
        self._log.installing = 0
        if error is not None:
            self._runtime.stop(f"cannot write the snapshot at index {identity.index}: {error}")
            return
        self._trim_log(identity.index, identity.term)
        self._log.first = self._runtime.journal[0][INDEX]
        self._members.replaced()
        if connected_at == peer.connected_at and term == self._engine.term and self._engine.leader is peer.node:
            self._follower.acknowledge(peer, term, sent, identity.index)
        self._follower.on_progress()
        self._runtime.update_role()

    # Safeguard "snapshot_keeps_log": installing a snapshot does not delete acknowledged entries.
    def _trim_log(self, index: int, term: int) -> None:
        """Trim the log up to the snapshot, and keep the later entries if they are consistent with it.

        pysyncobj clears the whole log for every snapshot, including acknowledged entries.
        """
        journal = self._runtime.journal
        first = self._log.first
        if first <= index <= journal.last_index and journal[index - first][TERM] == term:
            journal.deleteEntriesTo(index - first)
        else:
            journal.reset([(b"", index, term)])
