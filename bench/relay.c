/* Three processes that do only the I/O that any replicated log needs. This gives a lower bound on the cost of a commit.
 *
 *     relay PORT DIRECTORY process|fsync
 *
 * The leader forwards its clients' bytes to two followers, and all three write them to a file. Once the leader and one
 * follower have stored them, each client gets its own bytes back. One batch is in flight at a time. The followers exit
 * when the leader is killed. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>

enum { FOLLOWERS = 2, EVENTS = 512, BATCH_MAX = 1 << 20, FILE_BYTES = 8 << 20 };

static char batch[BATCH_MAX];
static int file, synced;

static long must(long result, const char *what) {
    if (result < 0) {
        perror(what);
        exit(1);
    }
    return result;
}

/* Preallocate the file and then overwrite it in place, which is the cheapest possible journal. */
static void open_file(const char *directory) {
    file = must(open(directory, O_TMPFILE | O_WRONLY, 0600), directory);
    for (int at = 0; at < FILE_BYTES + BATCH_MAX; at += 4096) must(write(file, batch, 4096), "write");
    must(fdatasync(file), "fdatasync");
}

static void store(long position, long size) {
    must(pwrite(file, batch, size, position % FILE_BYTES), "pwrite");
    if (synced) must(fdatasync(file), "fdatasync");
}

static int without_delay(int fd) {
    must(setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int)), "setsockopt");
    return fd;
}

static int watch(int poller, int fd) {
    must(epoll_ctl(poller, EPOLL_CTL_ADD, fd, &(struct epoll_event){EPOLLIN, {.fd = fd}}), "epoll_ctl");
    return fd;
}

/* A follower acknowledges with the total number of bytes that it has stored. */
static void follow(int leader) {
    for (long size, stored = 0; (size = read(leader, batch, BATCH_MAX)) > 0;) {
        store(stored, size);
        stored += size;
        must(write(leader, &stored, sizeof stored), "write");
    }
    exit(0);
}

static void wait_for_one(int poller, long position) {
    struct epoll_event events[FOLLOWERS];
    long stored[EVENTS];
    for (int done = 0; !done;)
        for (int i = epoll_wait(poller, events, FOLLOWERS, -1) - 1; i >= 0; i--) {
            long count = read(events[i].data.fd, stored, sizeof stored) / (long)sizeof(long);
            done |= stored[must(count - 1, "a follower has ended")] >= position;
        }
}

static void lead(int listener, const int *followers, int acknowledgements) {
    struct epoll_event events[EVENTS];
    long sizes[EVENTS];
    int clients = epoll_create1(0);
    watch(clients, listener);
    for (long position = 0;;) {
        int count = epoll_wait(clients, events, EVENTS, -1);
        long size = 0;
        for (int i = 0; i < count; i++) {
            int fd = events[i].data.fd;
            sizes[i] = 0;
            if (fd == listener) watch(clients, without_delay(accept(listener, NULL, NULL)));
            else if (size == BATCH_MAX) continue;
            else if ((sizes[i] = read(fd, batch + size, BATCH_MAX - size)) > 0) size += sizes[i];
            else close(fd);
        }
        if (!size) continue;
        for (int i = 0; i < FOLLOWERS; i++) must(write(followers[i], batch, size), "write");
        store(position, size);
        wait_for_one(acknowledgements, position += size);
        for (long i = 0, at = 0; i < count; i++)
            if (sizes[i] > 0) {
                send(events[i].data.fd, batch + at, sizes[i], MSG_NOSIGNAL);
                at += sizes[i];
            }
    }
}

static int listen_at(struct sockaddr_in *address) {
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    must(bind(listener, address, sizeof *address), "bind");
    must(listen(listener, EVENTS), "listen");
    must(getsockname(listener, address, &(socklen_t){sizeof *address}), "getsockname");
    return listener;
}

int main(int count, char **words) {
    if (count != 4) return fputs("usage: relay PORT DIRECTORY process|fsync\n", stderr), 2;
    synced = !strcmp(words[3], "fsync");
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    int followers[FOLLOWERS], listener = listen_at(&address), acknowledgements = epoll_create1(0);
    for (int i = 0; i < FOLLOWERS; i++)
        if (!must(fork(), "fork")) {
            int leader = without_delay(socket(AF_INET, SOCK_STREAM, 0));
            close(listener);
            open_file(words[2]);
            must(connect(leader, &address, sizeof address), "connect");
            follow(leader);
        }
    open_file(words[2]);
    for (int i = 0; i < FOLLOWERS; i++) followers[i] = watch(acknowledgements, without_delay(accept(listener, NULL, NULL)));
    address.sin_port = htons(atoi(words[1]));
    lead(listen_at(&address), followers, acknowledgements);
}
