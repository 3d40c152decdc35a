# The ordinary way of ``run_if_leader`` in a blocking elector. Included by _client.pyx.

cdef extern from "Python.h":
    bint PyFunction_Check(object thing)
    bint PyMethod_Check(object thing)


@cython.final
cdef class KnownToRuns:
    """Classes, functions and constants of the reference, as ``src/tenure/elector.py`` names them."""

    cdef public object Run, Lease, LostEvent, CoordinationError, COMPLETED
    cdef public object acquire, release, release_run, unconfirmed, check_returned, leases
    cdef public frozenset DONE
    cdef public long LATER

    def __init__(self, **known):
        for name, value in known.items():
            setattr(self, name, value)


@cython.final
cdef class OrdinaryRuns:
    """Acquires a name, calls a plain function, and releases the name, for an elector that has no observers.

    It makes a ``Run`` only if the action fails or the lease may be lost. The reference goes on from there.

    Args:
        spec: the ``AcquireSpec`` of the elector's options, with any name.
    """

    cdef OrdinaryCalls _calls
    cdef KnownToRuns _known
    cdef object _coordinator, _client
    cdef tuple _terms

    def __init__(self, OrdinaryCalls calls not None, coordinator, spec, KnownToRuns known not None):
        self._calls, self._coordinator, self._terms, self._known = calls, coordinator, spec[LEASE_MS:], known
        self._client = coordinator._client

    cdef bint _is_ordinary(self, object action) except -1:
        """Whether the action is a plain function, the call may block, and no user's test has replaced ``acquire``."""
        known, acquire = self._known, self._coordinator.acquire
        function = action.__func__ if PyMethod_Check(action) else action
        return (PyFunction_Check(function) and not <long>function.__code__.co_flags & known.LATER and not function.__dict__
                and PyMethod_Check(acquire) and acquire.__func__ is known.acquire and acquire.__self__ is self._coordinator
                and self._calls._is_open() and self._calls._may_block())

    def run(self, elector, name, action, tuple args not None, dict kwargs not None):
        """As ``BlockingMixin._value``."""
        known, calls = self._known, self._calls
        if not self._is_ordinary(action):
            return elector._value(name, action, args, kwargs)
        encoded = calls._name(name) if elector.tenant is None else None
        if encoded is None:
            name = elector._full_name(name)
            encoded = str.encode(name)
        granted = calls._run(calls._acquisition(((encoded,),) + self._terms))
        if granted is None:
            return None
        cdef LeaseFields state = granted[0]
        lease = self._new_handle(state)
        cdef bint begun = False
        cdef bint failed = True
        value = refused = None
        try:
            if calls._holds(state) or not lease.lost.is_set():
                begun = True
                PyContextVar_Set(known.leases, <tuple>get_value(known.leases) + (lease,))
                value = action(*args, **kwargs)
                if type(value) not in known.DONE:
                    refused = known.check_returned(action, value)
            ordinary = begun and refused is None and calls._holds(state) and calls._is_open() and known.Lease.release is known.release
            failed = False
        finally:
            if failed:
                run = self._end(name, lease, begun, [], refused, exc_info()[1])
                if begun and isinstance(run.error, Exception) and run.lost:
                    run.value()
        if not ordinary:
            return self._end(name, lease, begun, [value] if begun else [], refused, None).value()
        self._release(lease, state)
        return value

    cdef HandleFields _new_handle(self, LeaseFields state):
        """As ``Handle.__init__``."""
        cdef HandleFields lease = <HandleFields>new_blank(self._known.Lease, ())
        lost = new_blank(self._known.LostEvent, ())
        lease._client, lease._state, lease.lost, lost._lease = self._client, state, lost, state
        return lease

    cdef int _release(self, object lease, LeaseFields state) except -1:
        """As ``_release``, after an action that has returned in time."""
        known, calls = self._known, self._calls
        PyContextVar_Set(known.leases, tuple([other for other in <tuple>get_value(known.leases) if other is not lease]))
        try:
            calls._release(state, known.COMPLETED)
        except known.CoordinationError as error:
            known.unconfirmed(lease, error)
        finally:
            if not state.given_back:
                # Ctrl-C came first.
                calls._release(state, known.COMPLETED)
        return 0

    cdef object _end(self, object name, object lease, bint begun, list values, object refused, object error):
        """Release as the reference does, and return the ``Run`` that it would have by now."""
        run = new_blank(self._known.Run, ())
        run.name, run._observers, run._values, run.lease, run.begun, run.refused, run.error = name, [], values, lease, begun, refused, error
        try:
            self._known.release_run(run, [lease])
        finally:
            self._known.release_run(run, [lease])
        return run
