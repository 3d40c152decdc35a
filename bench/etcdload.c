/* The counterpart of loadgen.c for etcd, with the same options and output. It speaks gRPC through libnghttp2, so that it
 * leaves nearly all of the CPU to the servers.
 *
 * Each connection has one etcd lease, like a session of etcd's Go client. "acquire" is a Txn that puts a new key on that
 * lease if the key does not exist. "renew" sends keep-alives for the lease, pipelined on one stream. The leases are
 * granted before the first phase and revoked after the last, which is not measured. Any failure ends the program.
 */
#include <netinet/tcp.h>
#include <nghttp2/nghttp2.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

#include "loadgen_hist.h"
#include "loadgen_options.h"
#include "loadgen_report.h"

enum { EVENTS_MAX = 1024, MESSAGE_MAX = 256, GRPC_PREFIX = 5, BUFFER_SIZE = 64 * 1024, SILENCE_MAX_S = 15 };

enum method { GRANT, TXN, KEEP_ALIVE, REVOKE };

static const struct {
    const char *path;
    unsigned success; /* the field of the response that is only present after a success */
} METHODS[] = {
    [GRANT] = {"/etcdserverpb.Lease/LeaseGrant", 3 /* TTL */},
    [TXN] = {"/etcdserverpb.KV/Txn", 2 /* succeeded */},
    [KEEP_ALIVE] = {"/etcdserverpb.Lease/LeaseKeepAlive", 3 /* TTL */},
    [REVOKE] = {"/etcdserverpb.Lease/LeaseRevoke", 1 /* header */},
};

struct message {
    uint8_t bytes[MESSAGE_MAX];
    size_t size;
};

/* One HTTP/2 stream. A unary call sends its request once, and a keep-alive stream sends it repeatedly. */
struct call {
    struct message request, response;
    uint64_t requests, responses, bytes_sent;
    unsigned depth;     /* how many requests it has in flight */
    uint64_t sent_ns[]; /* a ring of that size */
};

struct conn {
    int fd;
    uint64_t lease;
    nghttp2_session *session;
};

static struct {
    int epoll;
    struct conn *conns;
    enum method method;
    bool issuing; /* each response is followed by a new request */
    uint64_t seed, now_ns, keys, calls;
    struct hist hist;
} run;

static ssize_t checked(ssize_t result) {
    if (result < 0)
        die("HTTP/2: %s", nghttp2_strerror((int)result));
    return result;
}

/* Protocol buffers. The field numbers are those of etcd's rpc.proto. */

static void add_varint(struct message *m, uint64_t value) {
    for (; value > 127; value >>= 7)
        m->bytes[m->size++] = (uint8_t)(value | 128);
    m->bytes[m->size++] = (uint8_t)value;
}

static void add_number(struct message *m, unsigned field, uint64_t value) {
    add_varint(m, field << 3);
    add_varint(m, value);
}

static void add_bytes(struct message *m, unsigned field, const void *bytes, size_t size) {
    add_varint(m, field << 3 | 2);
    add_varint(m, size);
    memcpy(m->bytes + m->size, bytes, size);
    m->size += size;
}

static bool has_field(const struct message *m, unsigned field) {
    for (size_t at = GRPC_PREFIX; at < m->size;) {
        uint8_t tag = m->bytes[at++];
        if (tag >> 3 == field)
            return true;
        uint64_t value = 0;
        for (unsigned shift = 0; at < m->size && shift < 64; shift += 7) {
            value |= (uint64_t)(m->bytes[at] & 127) << shift;
            if (m->bytes[at++] < 128)
                break;
        }
        if ((tag & 7) == 2)
            at += value;
    }
    return false;
}

static void add_txn(struct message *txn, uint64_t lease) {
    struct message compare = {0}, put = {0}, operation = {0};
    char key[2 * NAME_SIZE];
    snprintf(key, sizeof key, "bench/%08" PRIx32 "/%09" PRIx64, (uint32_t)run.seed, ++run.keys);
    add_number(&compare, 2, 1); /* target: CREATE */
    add_bytes(&compare, 3, key, NAME_SIZE);
    add_number(&compare, 5, 0); /* create_revision */
    add_bytes(&put, 1, key, NAME_SIZE);
    add_number(&put, 3, lease);
    add_bytes(&operation, 2, put.bytes, put.size);
    add_bytes(txn, 1, compare.bytes, compare.size);
    add_bytes(txn, 2, operation.bytes, operation.size);
}

static void make_request(struct message *m, uint64_t lease) {
    m->size = GRPC_PREFIX;
    if (run.method == TXN) {
        add_txn(m, lease);
    } else if (run.method == GRANT) {
        add_number(m, 1, options.lease_ms / 1000);
        add_number(m, 2, lease);
    } else {
        add_number(m, 1, lease);
    }
    put_be(m->bytes, m->size - GRPC_PREFIX, GRPC_PREFIX);
}

/* Calls. The signatures of the callbacks are nghttp2's. */
#pragma GCC diagnostic ignored "-Wunused-parameter"

static ssize_t on_writable(nghttp2_session *session, int32_t stream, uint8_t *out, size_t room, uint32_t *flags,
                           nghttp2_data_source *source, void *conn) {
    struct call *call = source->ptr;
    size_t size = 0, total = call->requests * call->request.size;
    while (size < room && call->bytes_sent < total)
        out[size++] = call->request.bytes[call->bytes_sent++ % call->request.size];
    bool more_follows = call->bytes_sent < total || (run.method == KEEP_ALIVE && run.issuing);
    if (!more_follows)
        *flags |= NGHTTP2_DATA_FLAG_EOF;
    return more_follows && size == 0 ? NGHTTP2_ERR_DEFERRED : (ssize_t)size;
}

static nghttp2_nv header(const char *name, const char *value) {
    return (nghttp2_nv){(uint8_t *)name, (uint8_t *)value, strlen(name), strlen(value), NGHTTP2_NV_FLAG_NONE};
}

static void start_call(struct conn *c) {
    unsigned depth = run.method == KEEP_ALIVE ? options.in_flight : 1;
    struct call *call = need(calloc(1, sizeof *call + depth * sizeof *call->sent_ns));
    call->depth = depth;
    while (call->requests < depth)
        call->sent_ns[call->requests++] = run.now_ns;
    make_request(&call->request, c->lease);
    nghttp2_nv headers[] = {header(":method", "POST"),
                            header(":scheme", "http"),
                            header(":path", METHODS[run.method].path),
                            header(":authority", "etcd"),
                            header("content-type", "application/grpc"),
                            header("te", "trailers")};
    nghttp2_data_provider body = {.source.ptr = call, .read_callback = on_writable};
    checked(nghttp2_submit_request(c->session, NULL, headers, sizeof headers / sizeof *headers, &body, call));
    run.calls++;
}

static void complete(struct conn *c, int32_t stream, struct call *call) {
    if (!has_field(&call->response, METHODS[run.method].success))
        die("%s did not succeed", METHODS[run.method].path);
    call->response.size = 0;
    hist_add(&run.hist, run.now_ns - call->sent_ns[call->responses++ % call->depth]);
    if (run.method == KEEP_ALIVE) {
        if (run.issuing)
            call->sent_ns[call->requests++ % call->depth] = run.now_ns;
        nghttp2_session_resume_data(c->session, stream);
    } else if (run.issuing) {
        start_call(c);
    }
}

static int on_data(nghttp2_session *session, uint8_t flags, int32_t stream, const uint8_t *data, size_t size, void *conn) {
    struct call *call = nghttp2_session_get_stream_user_data(session, stream);
    struct message *m = &call->response;
    for (size_t i = 0; i < size; i++) {
        if (m->size == MESSAGE_MAX)
            die("a response is longer than %d bytes", MESSAGE_MAX);
        m->bytes[m->size++] = data[i];
        if (m->size >= GRPC_PREFIX && m->size == GRPC_PREFIX + get_be(m->bytes + 1, 4))
            complete(conn, stream, call);
    }
    return 0;
}

static int on_header(nghttp2_session *session, const nghttp2_frame *frame, const uint8_t *name, size_t name_size,
                     const uint8_t *value, size_t value_size, uint8_t flags, void *conn) {
    if (value_size > 0 && strcmp((const char *)name, "grpc-message") == 0)
        die("%s failed: %s", METHODS[run.method].path, value);
    return 0;
}

static int on_close(nghttp2_session *session, int32_t stream, uint32_t error, void *conn) {
    struct call *call = nghttp2_session_get_stream_user_data(session, stream);
    if (call->responses != call->requests)
        die("%s ended without a response", METHODS[run.method].path);
    free(call);
    run.calls--;
    return 0;
}

/* The loop. */

static void open_conn(struct conn *c, unsigned number) {
    int yes = 1;
    c->lease = run.seed + number;
    c->fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (c->fd < 0 || connect(c->fd, (struct sockaddr *)&options.address, sizeof options.address) < 0)
        die("connection %u: %s", number, strerror(errno));
    setsockopt(c->fd, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
    if (epoll_ctl(run.epoll, EPOLL_CTL_ADD, c->fd, &(struct epoll_event){.events = EPOLLIN, .data.ptr = c}) < 0)
        die("epoll: %s", strerror(errno));
    nghttp2_session_callbacks *callbacks;
    checked(nghttp2_session_callbacks_new(&callbacks));
    nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, on_data);
    nghttp2_session_callbacks_set_on_header_callback(callbacks, on_header);
    nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, on_close);
    checked(nghttp2_session_client_new(&c->session, callbacks, c));
    nghttp2_session_callbacks_del(callbacks);
    /* The windows are so large that etcd never waits for flow control. */
    nghttp2_settings_entry window = {NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, 1 << 30};
    checked(nghttp2_submit_settings(c->session, NGHTTP2_FLAG_NONE, &window, 1));
    checked(nghttp2_session_set_local_window_size(c->session, NGHTTP2_FLAG_NONE, 0, 1 << 30));
}

/* Sends the pending frames in as few writes as possible, as loadgen.c does. */
static void flush(struct conn *c) {
    static uint8_t out[2 * BUFFER_SIZE];
    ssize_t size;
    do {
        const uint8_t *frame;
        ssize_t more;
        for (size = 0; size < BUFFER_SIZE && (more = checked(nghttp2_session_mem_send(c->session, &frame))); size += more)
            memcpy(out + size, frame, (size_t)more);
        if (size > 0 && send(c->fd, out, (size_t)size, MSG_NOSIGNAL) != size)
            die("send: %s", strerror(errno));
    } while (size >= BUFFER_SIZE);
}

static void turn(void) {
    static uint8_t in[BUFFER_SIZE];
    struct epoll_event events[EVENTS_MAX];
    int count = epoll_wait(run.epoll, events, EVENTS_MAX, SILENCE_MAX_S * 1000);
    if (count == 0)
        die("no reply for %d s", SILENCE_MAX_S);
    for (int i = 0; i < count; i++) {
        struct conn *c = events[i].data.ptr;
        ssize_t got = recv(c->fd, in, sizeof in, 0);
        if (got <= 0)
            die("the connection ended: %s", got < 0 ? strerror(errno) : "closed by the other side");
        run.now_ns = clock_ns(CLOCK_MONOTONIC);
        checked(nghttp2_session_mem_recv(c->session, in, (size_t)got));
        flush(c);
    }
}

static void start_calls(enum method method) {
    run.method = method;
    run.now_ns = clock_ns(CLOCK_MONOTONIC);
    for (unsigned i = 0; i < options.connections; i++) {
        for (unsigned k = 0; k < (method == TXN ? options.in_flight : 1); k++)
            start_call(&run.conns[i]);
        flush(&run.conns[i]);
    }
}

static void finish_calls(void) {
    run.issuing = false;
    while (run.calls > 0)
        turn();
}

static void run_for(uint64_t duration_ns) {
    hist_reset(&run.hist);
    for (uint64_t end = run.now_ns + duration_ns; run.now_ns < end;)
        turn();
}

static void run_phase(const struct phase *phase, bool first) {
    if (phase->kind != ACQUIRE && phase->kind != RENEW)
        die("--phase %s: the kinds for etcd are acquire and renew", KINDS[phase->kind]);
    run.issuing = true;
    start_calls(phase->kind == ACQUIRE ? TXN : KEEP_ALIVE);
    run_for(options.warmup_ns);
    uint64_t begun = run.now_ns;
    double cpu_begun = cpu_s();
    run_for(phase->duration_ns);
    print_phase(phase, first, &run.hist, (double)(run.now_ns - begun) / 1e9, cpu_s() - cpu_begun, run.keys, 0);
    finish_calls();
}

int main(int argc, char **argv) {
    read_options(argc, argv);
    run.seed = clock_ns(CLOCK_REALTIME);
    run.epoll = epoll_create1(EPOLL_CLOEXEC);
    run.conns = need(calloc(options.connections, sizeof *run.conns));
    for (unsigned i = 0; i < options.connections; i++)
        open_conn(&run.conns[i], i);
    start_calls(GRANT);
    finish_calls();
    for (unsigned i = 0; i < options.phase_count; i++)
        run_phase(&options.phases[i], i == 0);
    start_calls(REVOKE);
    finish_calls();
    puts("]");
    return 0;
}
