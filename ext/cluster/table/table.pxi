# The table's main struct and its limits. Included by _table.pyx.


cdef enum:
    TERMS_CACHED = 1024


cdef struct Limits:
    uint32_t leases_max
    uint64_t text_max
    uint32_t sessions_max
    uint32_t sweep_max
    uint32_t records_max
    uint64_t records_bytes_max
    uint32_t writes_max


cdef struct SnapshotWriter
cdef struct Leaf


cdef struct Listing:
    # See listing.pxi.
    int64_t until  # when the listing is dropped; 0 if it is inactive
    Leaf **leaves
    uint32_t leaf_count
    bint whole  # true once fully built; until then, building resumes after last_name
    uint32_t last_hash
    uint32_t last_size
    uint8_t last_name[NAME_MAX_BYTES]


cdef struct Table:
    int64_t time_ms
    uint64_t epoch
    uint64_t next_token
    uint64_t next_event     # number of the next event
    int64_t grants_from  # no leases are granted before this time
    uint32_t longest_ms     # the longest lease time ever used
    uint8_t level
    bint formed             # whether cluster_id is set
    uint8_t cluster_id[ID_BYTES]
    uint32_t lease_count  # includes released and expired leases that have not been removed yet
    uint64_t text_bytes  # total size of the leases' names, node ids and metadata
    uint32_t session_count  # live sessions
    uint32_t session_records  # live sessions, plus ended ones that still have leases
    uint32_t record_count
    uint64_t record_bytes  # total size of the keys, lease names, values, positions and queue names
    uint32_t queues  # the root of the tree of queues
    uint32_t write_count  # writes in the deduplication history
    uint32_t oldest_write
    uint32_t newest_write
    uint64_t forgotten  # version of the newest write that was dropped from the deduplication history
    uint64_t seed
    Limits limits
    Arena arena
    uint32_t cached_terms[TERMS_CACHED]
    Index names  # name -> its lease with the lowest slot
    Index sessions          # id of a live session -> the session
    Index keys              # key -> its record
    Index writes  # id of a write in the deduplication history -> the write
    Heap deadlines
    Heap session_ends
    Listing listing
    Listing record_listing
    Buffer replies
    Buffer events
    SnapshotWriter *writers  # linked list of snapshots in progress
    bint no_memory  # memory ran out during this batch, so ``apply`` raises MemoryError


cdef void init_table(Table *t, uint64_t seed, const Limits *limits) noexcept nogil:
    memset(t, 0, sizeof(Table))
    t.level = FIRST_FORMAT_LEVEL
    t.next_token = 1
    t.next_event = 1
    t.seed = seed
    t.limits = limits[0]


cdef void drop_table(Table *t) noexcept nogil:
    drop_contents(t)
    drop_queue_names(t, t.queues)
    drop_listing(&t.listing)
    drop_listing(&t.record_listing)
    drop_index(&t.keys)
    drop_index(&t.writes)
    drop_index(&t.names)
    drop_index(&t.sessions)
    drop_heap(&t.deadlines)
    drop_heap(&t.session_ends)
    drop_buffer(&t.replies)
    drop_buffer(&t.events)
    drop_arena(&t.arena)
