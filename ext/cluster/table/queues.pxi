# The ordered index of records (see ``tenure.core.index``). Included by _table.pyx.
#
# Each queue is a treap of its records, ordered by time and key, and the queues are a treap ordered by name. A treap is
# a search tree that is also a heap of random priorities, which gives it a logarithmic depth. The priorities depend on
# the secret seed, so the shape is not part of the replicated state. Each node knows the lowest level below it, so a
# search skips any number of records whose level is too high in logarithmic time.


cdef struct Node:
    Record record  # must come first, because the block of a record is a Node
    uint32_t left
    uint32_t right
    uint64_t lowest_level  # in this subtree


cdef struct Queue:
    # A queue exists while it has records.
    Node node  # its key is the queue's name, and its time and level are 0
    uint32_t root
    uint32_t count
    uint64_t size  # its part of ``record_bytes``


cdef struct Point:
    uint64_t time
    Text key


cdef struct Search:
    Point start
    Point end
    uint64_t level
    Py_ssize_t limit
    Py_ssize_t skipped


cdef inline Node *node_at(const Table *t, uint32_t ref) noexcept nogil:
    return <Node *>block(&t.arena, ref)


cdef inline Queue *queue_at(const Table *t, uint32_t ref) noexcept nogil:
    return <Queue *>block(&t.arena, ref)


cdef inline uint32_t priority_of(const Table *t, uint32_t ref) noexcept nogil:
    return hash_text(t.seed, <const uint8_t *>&ref, sizeof(ref))


cdef inline Point point_of(const Node *n) noexcept nogil:
    cdef Point point
    point.time = n.record.time
    point.key = key_of(n.record.content)
    return point


cdef inline int compare_node(const Node *n, const Point *point) noexcept nogil:
    cdef Text key
    if n.record.time != point.time:
        return 1 if n.record.time > point.time else -1
    key = key_of(n.record.content)
    return compare_text(&key, &point.key)


cdef inline void update_lowest_level(const Table *t, Node *n) noexcept nogil:
    n.lowest_level = n.record.level
    if n.left:
        n.lowest_level = min(n.lowest_level, node_at(t, n.left).lowest_level)
    if n.right:
        n.lowest_level = min(n.lowest_level, node_at(t, n.right).lowest_level)


cdef void split_tree(const Table *t, uint32_t root, const Point *at, uint32_t *before, uint32_t *after) noexcept nogil:
    cdef Node *n
    if root == 0:
        before[0] = after[0] = 0
        return
    n = node_at(t, root)
    if compare_node(n, at) < 0:
        before[0] = root
        split_tree(t, n.right, at, &n.right, after)
    else:
        after[0] = root
        split_tree(t, n.left, at, before, &n.left)
    update_lowest_level(t, n)


cdef uint32_t joined_trees(const Table *t, uint32_t before, uint32_t after) noexcept nogil:
    cdef uint32_t root
    if before == 0 or after == 0:
        return before if before else after
    if priority_of(t, before) > priority_of(t, after):
        root = before
        node_at(t, root).right = joined_trees(t, node_at(t, root).right, after)
    else:
        root = after
        node_at(t, root).left = joined_trees(t, before, node_at(t, root).left)
    update_lowest_level(t, node_at(t, root))
    return root


cdef void add_node(const Table *t, uint32_t *link, uint32_t ref) noexcept nogil:
    """Add a node to the tree whose root is stored at ``link``."""
    cdef Node *added = node_at(t, ref)
    cdef Point point = point_of(added)
    cdef uint32_t priority = priority_of(t, ref)
    cdef Node *n
    while link[0] and priority_of(t, link[0]) > priority:
        n = node_at(t, link[0])
        n.lowest_level = min(n.lowest_level, added.record.level)
        link = &n.right if compare_node(n, &point) < 0 else &n.left
    split_tree(t, link[0], &point, &added.left, &added.right)
    update_lowest_level(t, added)
    link[0] = ref


cdef void remove_node(const Table *t, uint32_t *link, uint32_t ref) noexcept nogil:
    """Remove a node from the tree whose root is stored at ``link``."""
    cdef Node *n = node_at(t, link[0])
    cdef Point point = point_of(node_at(t, ref))
    if link[0] == ref:
        link[0] = joined_trees(t, n.left, n.right)
        return
    remove_node(t, &n.right if compare_node(n, &point) < 0 else &n.left, ref)
    if n.lowest_level != n.record.level:
        update_lowest_level(t, n)


cdef uint32_t find_queue(const Table *t, const Text *name) noexcept nogil:
    """Return the queue with this name, or 0."""
    cdef uint32_t ref = t.queues
    cdef Point point
    cdef int order
    point.time = 0
    point.key = name[0]
    while ref:
        order = compare_node(node_at(t, ref), &point)
        if order == 0:
            break
        ref = node_at(t, ref).right if order < 0 else node_at(t, ref).left
    return ref


cdef uint32_t add_queue(Table *t, const Text *name) noexcept nogil:
    """Create an empty queue. Returns 0 and changes nothing if out of memory."""
    cdef Text nothing = Text(name.at, 0, 0)
    cdef Content *content = new_content(name, &nothing, &nothing)
    cdef uint32_t ref = alloc_block(&t.arena, sizeof(Queue)) if content != NULL else 0
    if ref == 0:
        free(content)
        return 0
    cdef Queue *q = queue_at(t, ref)
    memset(q, 0, sizeof(Queue))
    q.node.record.content = content
    q.size = name.size
    t.record_bytes += name.size
    add_node(t, &t.queues, ref)
    return ref


cdef bint enqueue(Table *t, uint32_t ref, const Text *name, uint64_t time, uint64_t level) noexcept nogil:
    """Give a position to a record that has none. Returns False and changes nothing if out of memory."""
    cdef Record *record = record_at(&t.arena, ref)
    cdef uint32_t queue = find_queue(t, name)
    if queue == 0:
        queue = add_queue(t, name)
    if queue == 0:
        return False
    cdef Queue *q = queue_at(t, queue)
    record.queue = q.node.record.content
    record.time = time
    record.level = level
    add_node(t, &q.root, ref)
    q.count += 1
    q.size += content_bytes(record.content) + POSITION_BYTES
    t.record_bytes += POSITION_BYTES
    return True


cdef void dequeue(Table *t, uint32_t ref) noexcept nogil:
    """Remove a record's position, if it has one. Must be called before its content is replaced or released."""
    cdef Record *record = record_at(&t.arena, ref)
    if record.queue == NULL:
        return
    cdef Text name = key_of(record.queue)
    cdef uint32_t queue = find_queue(t, &name)
    cdef Queue *q = queue_at(t, queue)
    remove_node(t, &q.root, ref)
    record.queue = NULL
    q.count -= 1
    q.size -= content_bytes(record.content) + POSITION_BYTES
    t.record_bytes -= POSITION_BYTES
    if q.count == 0:
        remove_node(t, &t.queues, queue)
        t.record_bytes -= name.size
        release_content(q.node.record.content)
        free_block(&t.arena, queue, sizeof(Queue))


cdef void drop_queue_names(const Table *t, uint32_t root) noexcept nogil:
    if root:
        drop_queue_names(t, node_at(t, root).left)
        drop_queue_names(t, node_at(t, root).right)
        release_content(node_at(t, root).record.content)


cdef bint search_tree(const Table *t, uint32_t root, Search *s, object skip, list found) except -1:
    """Append the nodes from ``s.start`` on to ``found``, in order, and return whether the search has ended.

    It ends with the node that reaches ``s.limit`` or lies beyond ``s.end``. Nodes are left out if their level is above
    ``s.level``, or if their version is in ``skip``.
    """
    if root == 0 or node_at(t, root).lowest_level > s.level:
        return False
    cdef const Node *n = node_at(t, root)
    if compare_node(n, &s.start) >= 0:
        if search_tree(t, n.left, s, skip, found):
            return True
        if n.record.version in skip:
            s.skipped += 1
        elif n.record.level <= s.level:
            found.append(root)
            if len(found) >= s.limit or compare_node(n, &s.end) > 0:
                return True
    return search_tree(t, n.right, s, skip, found)


cdef list queued_records(const Table *t, const Text *name, Search *s, object skip):
    """See ``LeaseTable.queued``."""
    cdef uint32_t queue = find_queue(t, name)
    cdef list found = []
    cdef list rows = []
    cdef const Record *record
    cdef Text key
    if queue:
        search_tree(t, queue_at(t, queue).root, s, skip, found)
    for ref in found:
        record = record_at(&t.arena, ref)
        key = key_of(record.content)
        rows.append((record.time, bytes_of(&key), record.level))
    return rows


cdef list queue_rows(const Table *t, Search *s):
    """See ``LeaseTable.queues``."""
    cdef list found = []
    cdef list rows = []
    cdef const Queue *q
    cdef const Node *first
    cdef Text name
    search_tree(t, t.queues, s, (), found)
    for ref in found:
        q = queue_at(t, ref)
        if compare_node(&q.node, &s.end) > 0:
            break
        name = key_of(q.node.record.content)
        first = node_at(t, q.root)
        while first.left:
            first = node_at(t, first.left)
        rows.append((bytes_of(&name), q.count, first.record.time, q.size))
    return rows
