/* A TCP proxy on the loopback interface that delays everything by the same time in each direction.
 *
 *     delay LISTEN_PORT TARGET_PORT MICROSECONDS
 *
 * It is written in C because an event loop in Python rounds timers to milliseconds, and would take a large part of the
 * CPU that is being measured. It is meant for requests and replies: writes block, so a peer that stops reading a large
 * transfer stalls all connections. It prints a line when it listens, and exits when its standard input is closed. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

/* Slots 2 and 3 are the two sockets of one connection, and so are 4 and 5, and so on. */
enum { INPUT, LISTENER, FIRST, SLOTS = 1000, CHUNK_BYTES = 64 << 10, NS_PER_S = 1000000000 };

/* Data in flight to a slot. An empty chunk ends the stream. Because the delay is constant, one FIFO queue suffices. */
struct chunk {
    struct chunk *next;
    long due, size;
    int slot;
    char data[];
};

static struct pollfd polled[SLOTS];
static int sockets[SLOTS], ended[SLOTS], used = FIRST;
static struct chunk *head, **tail = &head;

static long must(long result, const char *what) {
    if (result < 0) {
        perror(what);
        exit(1);
    }
    return result;
}

static long now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * NS_PER_S + time.tv_nsec;
}

static struct sockaddr_in loopback(const char *port) {
    return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(atoi(port)), .sin_addr = {htonl(INADDR_LOOPBACK)}};
}

static void add_socket(int slot, int descriptor) {
    setsockopt(descriptor, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    polled[slot] = (struct pollfd){.fd = descriptor, .events = POLLIN};
    sockets[slot] = descriptor;
    ended[slot] = 0;
}

static void accept_client(struct sockaddr_in target) {
    int client = must(accept(polled[LISTENER].fd, NULL, NULL), "accept");
    int server = must(socket(AF_INET, SOCK_STREAM, 0), "socket"), slot = FIRST;
    while (slot < used && sockets[slot]) slot += 2;
    if (slot == SLOTS || connect(server, (struct sockaddr *)&target, sizeof target) < 0) {
        close(client);
        close(server);
        return;
    }
    if (slot == used) used += 2;
    add_socket(slot, client);
    add_socket(slot + 1, server);
}

static void receive(int slot, long delay_ns) {
    static char buffer[CHUNK_BYTES];
    long size = read(sockets[slot], buffer, sizeof buffer);
    if (size <= 0) size = 0, polled[slot].fd = -1;
    struct chunk *chunk = malloc(sizeof *chunk + size);
    must(chunk ? 0 : -1, "malloc");
    *chunk = (struct chunk){.due = now() + delay_ns, .size = size, .slot = slot ^ 1};
    memcpy(chunk->data, buffer, size);
    *tail = chunk;
    tail = &chunk->next;
}

static void deliver(void) {
    struct chunk *chunk = head;
    int slot = chunk->slot;
    if (!(head = chunk->next)) tail = &head;
    /* If a write fails, the next read from that socket fails too, which ends the other direction. */
    for (long sent = 0, more = 0; sent < chunk->size && more >= 0; sent += more)
        more = send(sockets[slot], chunk->data + sent, chunk->size - sent, MSG_NOSIGNAL);
    if (!chunk->size) {
        shutdown(sockets[slot], SHUT_WR);
        ended[slot] = 1;
    }
    if (ended[slot] && ended[slot ^ 1]) {
        close(sockets[slot]);
        close(sockets[slot ^ 1]);
        sockets[slot] = sockets[slot ^ 1] = 0;
    }
    free(chunk);
}

int main(int count, char **arguments) {
    if (count != 4) return fputs("usage: delay LISTEN_PORT TARGET_PORT MICROSECONDS\n", stderr), 2;
    struct sockaddr_in own = loopback(arguments[1]), target = loopback(arguments[2]);
    long delay_ns = atol(arguments[3]) * 1000;
    int listener = must(socket(AF_INET, SOCK_STREAM, 0), "socket");
    must(bind(listener, (struct sockaddr *)&own, sizeof own), "bind");
    must(listen(listener, SLOTS), "listen");
    /* By default, the kernel may wake a sleeping process 50 microseconds late. */
    prctl(PR_SET_TIMERSLACK, 1);
    polled[INPUT] = (struct pollfd){.fd = STDIN_FILENO, .events = POLLIN};
    polled[LISTENER] = (struct pollfd){.fd = listener, .events = POLLIN};
    must(write(STDOUT_FILENO, "listening\n", 10), "write");
    while (!polled[INPUT].revents) {
        while (head && head->due <= now()) deliver();
        long wait_ns = head ? head->due - now() : 0;
        if (wait_ns < 0) wait_ns = 0;
        struct timespec wait = {wait_ns / NS_PER_S, wait_ns % NS_PER_S};
        if (ppoll(polled, used, head ? &wait : NULL, NULL) <= 0) continue;
        for (int slot = FIRST; slot < used; slot++)
            if (polled[slot].revents) receive(slot, delay_ns);
        if (polled[LISTENER].revents) accept_client(target);
    }
    return 0;
}
