# cython: auto_pickle=False, autotestdict=False
"""Writing and syncing a file, on the calling thread or on one that never needs the interpreter."""

import os

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.errno cimport EINTR, errno
from posix cimport unistd
from posix.types cimport off_t

cdef extern from *:
    """
    #include <fcntl.h>
    #include <unistd.h>
    /* On macOS fsync leaves the data in the drive's cache; F_FULLFSYNC does not. */
    #ifdef F_FULLFSYNC
    static int flush_to_disk(int fd) { return fcntl(fd, F_FULLFSYNC); }
    #else
    static int flush_to_disk(int fd) { return fdatasync(fd); }
    #endif
    """
    int flush_to_disk(int fd) nogil


cdef struct Write:
    int fd
    const char *data    # NULL ends the thread
    Py_ssize_t size
    off_t offset


cdef int write_all(Write write) noexcept nogil:
    """Returns 0 or the number of the error, as the next function does."""
    cdef Py_ssize_t done = 0
    cdef Py_ssize_t step
    while done < write.size:
        step = unistd.pwrite(write.fd, write.data + done, write.size - done, write.offset + done)
        if step >= 0:
            done += step
        elif errno != EINTR:
            return errno
    return 0


cdef int sync_data(int fd) noexcept nogil:
    while flush_to_disk(fd) < 0:
        if errno != EINTR:
            return errno
    return 0


cdef object error_of(int number):
    return OSError(number, os.strerror(number))


cdef class WritableFile:
    """The two methods of ``ports.File`` that every commit needs."""

    cdef readonly int _fd

    def __init__(self, int fd):
        self._fd = fd

    cdef Write _write(self, bytes data, off_t offset) noexcept:
        return Write(self._fd, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), offset)

    def pwrite(self, bytes data not None, off_t offset):
        cdef Write write = self._write(data, offset)
        with nogil:
            failed = write_all(write)
        if failed:
            raise error_of(failed)

    def datasync(self):
        with nogil:
            failed = sync_data(self._fd)
        if failed:
            raise error_of(failed)


cdef class SyncedWrites:
    """Passes one write at a time to the thread that calls ``run``, and its result back. Each way is a pipe that never fills.

    Attributes:
        finished: a descriptor that is readable when you should call ``report``.

    Raises:
        OSError: the process has no descriptors left.
    """

    cdef readonly int finished
    cdef int _finish
    cdef int _ordered
    cdef int _order
    cdef bytes _data    # keeps alive what the thread reads
    cdef object _done

    def __cinit__(self):
        self.finished = self._finish = self._ordered = self._order = -1
        self.finished, self._finish = os.pipe()
        self._ordered, self._order = os.pipe()
        os.set_blocking(self.finished, False)

    def __dealloc__(self):
        cdef int fd
        for fd in (self.finished, self._finish, self._ordered, self._order):
            if fd >= 0:
                unistd.close(fd)

    def write(self, WritableFile file not None, bytes data not None, off_t offset, done):
        """See ``ports.SyncThread``."""
        if self._data is not None:
            raise AssertionError("a write is under way")
        self._send(file._write(data, offset))
        self._data, self._done = data, done

    def end(self):
        """Let ``run`` return after the write that is under way. Nobody hears of that one."""
        self._done = None
        self._send(Write(-1, NULL, 0, 0))

    cdef int _send(self, Write write) except -1:
        if unistd.write(self._order, &write, sizeof(write)) < 0:
            raise error_of(errno)
        return 0

    def run(self):
        cdef Write write
        cdef int failed
        with nogil:
            while True:
                size = unistd.read(self._ordered, &write, sizeof(write))
                if size < 0 and errno == EINTR:
                    continue
                if size != sizeof(write) or write.data == NULL:
                    break
                failed = write_all(write) or sync_data(write.fd)
                if unistd.write(self._finish, &failed, sizeof(failed)) < 0:
                    break

    def report(self):
        """Call ``done`` if the write has ended."""
        cdef int failed
        if unistd.read(self.finished, &failed, sizeof(failed)) == sizeof(failed) and self._done is not None:
            done, self._done, self._data = self._done, None, None
            done(error_of(failed) if failed else None)
