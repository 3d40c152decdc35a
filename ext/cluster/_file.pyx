# cython: auto_pickle=False, autotestdict=False
"""Writes and syncs files, either in the calling thread or in a dedicated thread that never needs the GIL."""

import os

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.errno cimport EINTR, errno
from posix cimport unistd
from posix.types cimport off_t

cdef extern from *:
    """
    #include <errno.h>
    #include <fcntl.h>
    #include <unistd.h>
    /* On macOS, fsync leaves the data in the drive's cache, so use F_FULLFSYNC if the file system supports it.
       Any other error is final, because fsync could report success for data that the failed call has lost. */
    #ifdef F_FULLFSYNC
    static int flush_to_disk(int fd) {
        if (fcntl(fd, F_FULLFSYNC) != -1) return 0;
        int is_unsupported = errno == ENOTSUP || errno == EOPNOTSUPP || errno == ENOTTY || errno == EINVAL;
        return is_unsupported ? fsync(fd) : -1;
    }
    #else
    static int flush_to_disk(int fd) { return fdatasync(fd); }
    #endif
    """
    int flush_to_disk(int fd) nogil


cdef struct Write:
    int fd
    const char *data  # NULL tells the thread to exit
    Py_ssize_t size
    off_t offset


cdef int write_all(Write write) noexcept nogil:
    """Write all the data. Returns 0 on success, or the errno value."""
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
    """Compiled ``pwrite`` and ``datasync`` methods for ``ports.File``, which run on every commit."""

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
    """Passes one write at a time to the thread that calls ``run``, and passes the result back.

    Each direction uses a pipe, which cannot fill up because only one write is pending at a time.

    Attributes:
        finished: a file descriptor that becomes readable when ``report`` should be called.

    Raises:
        OSError: the process has run out of file descriptors.
    """

    cdef readonly int finished
    cdef int _result_pipe
    cdef int _request_reader
    cdef int _request_writer
    cdef bytes _data  # keeps the buffer alive while the thread reads it
    cdef object _done

    def __cinit__(self):
        self.finished = self._result_pipe = self._request_reader = self._request_writer = -1
        self.finished, self._result_pipe = os.pipe()
        self._request_reader, self._request_writer = os.pipe()
        os.set_blocking(self.finished, False)

    def __dealloc__(self):
        cdef int fd
        for fd in (self.finished, self._result_pipe, self._request_reader, self._request_writer):
            if fd >= 0:
                unistd.close(fd)

    def write(self, WritableFile file not None, bytes data not None, off_t offset, done):
        """See ``ports.SyncThread``."""
        if self._data is not None:
            raise AssertionError("another write is still in progress")
        self._send(file._write(data, offset))
        self._data, self._done = data, done

    def end(self):
        """Make ``run`` return after the current write, whose callback is not called."""
        self._done = None
        self._send(Write(-1, NULL, 0, 0))

    cdef int _send(self, Write write) except -1:
        if unistd.write(self._request_writer, &write, sizeof(write)) < 0:
            raise error_of(errno)
        return 0

    def run(self):
        cdef Write write
        cdef int failed
        with nogil:
            while True:
                size = unistd.read(self._request_reader, &write, sizeof(write))
                if size < 0 and errno == EINTR:
                    continue
                if size != sizeof(write) or write.data == NULL:
                    break
                failed = write_all(write) or sync_data(write.fd)
                if unistd.write(self._result_pipe, &failed, sizeof(failed)) < 0:
                    break

    def report(self):
        """Call the ``done`` callback if the write has finished."""
        cdef int failed
        if unistd.read(self.finished, &failed, sizeof(failed)) == sizeof(failed) and self._done is not None:
            done, self._done, self._data = self._done, None, None
            done(error_of(failed) if failed else None)
