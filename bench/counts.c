/* A library for LD_PRELOAD that counts syncs, sends on TCP sockets, and bytes written to files.
 *
 * /proc has neither of the first two, and its write_bytes counts whole folios, which can be 256 kB for a write of 8 kB.
 * All processes add to the 64-bit counters in the file that BENCH_COUNTS names. Sends are counted only where
 * BENCH_COUNT_SENDS is set. Programs that bypass the C library, such as those in Go, are not counted. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

enum counter { SYNCS, SENDS, FILE_BYTES, COUNTERS };

static uint64_t *counts;
static int counts_sends;

__attribute__((constructor)) static void map_counts(void) {
    const char *path = getenv("BENCH_COUNTS");
    if (!path) return;
    int fd = open(path, O_RDWR);
    void *mapped = mmap(NULL, COUNTERS * sizeof *counts, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    /* A process that went uncounted would make the figures too good. */
    if (mapped == MAP_FAILED) abort();
    close(fd);
    counts = mapped;
    counts_sends = getenv("BENCH_COUNT_SENDS") != NULL;
}

static void add(enum counter which, uint64_t amount) {
    if (counts) __atomic_fetch_add(&counts[which], amount, __ATOMIC_RELAXED);
}

static void synced(int fd __attribute__((unused)), ssize_t result) {
    if (result == 0) add(SYNCS, 1);
}

/* Standard output and standard error are left out, because they only carry logs. */
static void wrote(int fd, ssize_t size) {
    struct stat status;
    if (size <= 0 || fd <= STDERR_FILENO || fstat(fd, &status)) return;
    if (S_ISREG(status.st_mode)) add(FILE_BYTES, size);
    if (S_ISSOCK(status.st_mode) && counts_sends) {
        int protocol = 0;
        socklen_t length = sizeof protocol;
        getsockopt(fd, SOL_SOCKET, SO_PROTOCOL, &protocol, &length);
        if (protocol == IPPROTO_TCP) add(SENDS, 1);
    }
}

#define WRAP(count, type, name, parameters, ...)   \
    type name parameters {                         \
        static type(*real) parameters;             \
        if (!real) real = dlsym(RTLD_NEXT, #name); \
        type result = real(__VA_ARGS__);           \
        count(fd, result);                         \
        return result;                             \
    }

WRAP(synced, int, fsync, (int fd), fd)
WRAP(synced, int, fdatasync, (int fd), fd)
WRAP(wrote, ssize_t, send, (int fd, const void *data, size_t size, int flags), fd, data, size, flags)
WRAP(wrote, ssize_t, sendmsg, (int fd, const struct msghdr *message, int flags), fd, message, flags)
WRAP(wrote, ssize_t, write, (int fd, const void *data, size_t size), fd, data, size)
WRAP(wrote, ssize_t, writev, (int fd, const struct iovec *parts, int number), fd, parts, number)
WRAP(wrote, ssize_t, pwrite, (int fd, const void *data, size_t size, off_t at), fd, data, size, at)
WRAP(wrote, ssize_t, pwrite64, (int fd, const void *data, size_t size, off64_t at), fd, data, size, at)
WRAP(wrote, ssize_t, pwritev, (int fd, const struct iovec *parts, int number, off_t at), fd, parts, number, at)
