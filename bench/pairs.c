/* Acquires and releases one name after another on each connection, with one request in flight per connection.
 *
 *     pairs PROTOCOL WARM_UP_SECONDS SECONDS < connections
 *
 * bench/peers/thin.py opens the connections and builds the requests. Each input line has a file descriptor, and an
 * acquire and a release request in hexadecimal. This program only fills in the placeholders and finds the end of each
 * reply. It exits with an error if a request fails. */
#define _GNU_SOURCE
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

enum { CONNECTIONS_MAX = 1024, REQUEST_MAX = 512, REPLY_MAX = 4096, PAIRS_MAX = 1 << 24, PLACE_BYTES = 8, SILENCE_MS = 10000 };

/* Placeholders in a request, for the number of the pair and for tenure's fencing token. */
static const char NUMBER[] = "########", TOKEN[] = "$$$$$$$$";

typedef struct {
    int fd, holds;
    size_t size[2], got;
    uint8_t request[2][REQUEST_MAX], reply[REPLY_MAX], token[PLACE_BYTES];
    uint32_t pair, stream;
    double begun, took;
} Connection;

static Connection connections[CONNECTIONS_MAX];
static float took_us[PAIRS_MAX];
static int (*is_whole)(Connection *);

static int check(int holds, const char *otherwise) {
    if (!holds) {
        fprintf(stderr, "pairs: %s\n", otherwise);
        exit(1);
    }
    return 1;
}

static double seconds_of(clockid_t clock) {
    struct timespec now;
    clock_gettime(clock, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

static size_t big(const uint8_t *at, int width) {
    size_t value = 0;
    while (width--) value = value << 8 | *at++;
    return value;
}

static int echo(Connection *c) { return c->got == c->size[c->holds]; }

static int redis(Connection *c) {
    return c->reply[c->got - 1] == '\n' && check(!memcmp(c->reply, c->holds ? ":1\r" : "+OK", 3), "Redis refused");
}

static int zookeeper(Connection *c) {
    return c->got >= 4 && c->got >= 4 + big(c->reply, 4) && check(!big(c->reply + 16, 4), "ZooKeeper refused");
}

/* A reply is [request id, [0, token, …]]. A push has the request id 0. */
static int tenure(Connection *c) {
    for (uint8_t *at = c->reply, *end = at + c->got; at + 4 <= end && at + 4 + big(at, 4) <= end; at += 4 + big(at, 4)) {
        if (!at[5]) continue;
        memcpy(c->token, at + 9, PLACE_BYTES);
        return check(at[7] == 0 && (c->holds || at[8] == 0xcf), "tenure refused");
    }
    return 0;
}

/* Reads HTTP/2 frames up to the trailers. In the message, the field "succeeded" follows etcd's response header. */
static int etcd(Connection *c) {
    uint8_t *message = NULL;
    for (uint8_t *at = c->reply, *end = at + c->got; at + 9 <= end && at + 9 + big(at, 3) <= end; at += 9 + big(at, 3)) {
        if (at[3] == 0) message = at + 9;
        if (at[3] == 1 && at[4] & 1 && big(at + 5, 4) == c->stream) return check(message && message[7 + message[6]] == 2 << 3, "etcd refused");
    }
    return 0;
}

static void fill(uint8_t *request, size_t size, const char *place, const void *value) {
    for (uint8_t *at = request; (at = memmem(at, request + size - at, place, PLACE_BYTES)); at += PLACE_BYTES) memcpy(at, value, PLACE_BYTES);
}

static void send_next(Connection *c) {
    uint8_t request[REQUEST_MAX], number[PLACE_BYTES];
    size_t size = c->size[c->holds];
    memcpy(request, c->request[c->holds], size);
    c->pair += !c->holds;
    for (int i = 0; i < PLACE_BYTES; i++) number[i] = 'a' + (c->pair >> 4 * i & 15);
    fill(request, size, NUMBER, number);
    if (is_whole == tenure) fill(request, size, TOKEN, c->token);
    if (is_whole == etcd) {
        c->stream += 2;
        for (uint8_t *at = request; at < request + size; at += 9 + big(at, 3))
            for (int i = 0; i < 4; i++) at[8 - i] = c->stream >> 8 * i;
    }
    c->got = 0;
    c->begun = seconds_of(CLOCK_MONOTONIC);
    check(write(c->fd, request, size) == (ssize_t)size, "a request could not be sent");
}

/* Returns whether a pair is complete. */
static int receive(Connection *c) {
    ssize_t size = read(c->fd, c->reply + c->got, REPLY_MAX - c->got);
    check(size > 0, "the server closed the connection");
    c->got += size;
    if (!is_whole(c)) return 0;
    c->holds = !c->holds;
    if (c->holds) c->took = seconds_of(CLOCK_MONOTONIC) - c->begun;
    send_next(c);
    return !c->holds;
}

static void begin_all(int poller) {
    char text[2][2 * REQUEST_MAX + 1];
    for (Connection *c = connections; c < connections + CONNECTIONS_MAX && scanf("%d %1024s %1024s", &c->fd, text[0], text[1]) == 3; c++) {
        for (int k = 0; k < 2; k++)
            while (sscanf(text[k] + 2 * c->size[k], "%2hhx", c->request[k] + c->size[k]) == 1) c->size[k]++;
        c->stream = 1;
        check(!epoll_ctl(poller, EPOLL_CTL_ADD, c->fd, &(struct epoll_event){EPOLLIN, {.ptr = c}}), "invalid descriptor");
        send_next(c);
    }
}

static int ascending(const void *a, const void *b) { return (*(float *)a > *(float *)b) - (*(float *)a < *(float *)b); }

int main(int count, char **given) {
    const char *names[] = {"echo", "redis", "zookeeper", "tenure", "etcd"};
    int (*readers[])(Connection *) = {echo, redis, zookeeper, tenure, etcd};
    for (size_t i = 0; count == 4 && i < sizeof names / sizeof *names; i++)
        if (!strcmp(given[1], names[i])) is_whole = readers[i];
    check(is_whole != NULL, "use python -m bench.peers.thin");
    int poller = epoll_create1(0);
    begin_all(poller);
    double now, begin = seconds_of(CLOCK_MONOTONIC) + atof(given[2]), seconds = atof(given[3]), worked = 0;
    size_t pairs = 0;
    while ((now = seconds_of(CLOCK_MONOTONIC)) < begin + seconds) {
        struct epoll_event events[CONNECTIONS_MAX];
        if (!worked && now >= begin) worked = seconds_of(CLOCK_PROCESS_CPUTIME_ID);
        int ready = epoll_wait(poller, events, CONNECTIONS_MAX, SILENCE_MS);
        check(ready != 0, "the server does not answer");
        for (int i = 0; i < ready; i++) {
            Connection *c = events[i].data.ptr;
            if (receive(c) && worked && check(pairs < PAIRS_MAX, "measure for a shorter time")) took_us[pairs++] = c->took * 1e6;
        }
    }
    worked = seconds_of(CLOCK_PROCESS_CPUTIME_ID) - worked;
    check(pairs > 0, "no pair completed in time");
    qsort(took_us, pairs, sizeof *took_us, ascending);
    printf("{\"per_s\": %f, \"p50_us\": %f, \"client\": %f}\n", pairs / seconds, took_us[pairs / 2], worked / seconds);
    return 0;
}
