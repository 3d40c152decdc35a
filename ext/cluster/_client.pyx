# cython: auto_pickle=False, autotestdict=False
"""The ordinary way of a lock through a client: an acquisition, a release, and a blocking elector's run between them.

The functions in Python are the reference, and take everything else: see docs/architecture.md, Two forms of one step.
Between two calls of Python, no other thread and no signal handler runs. Only the garbage collector may.

Usual errors pass through ``finally`` where the reference has ``except``. After Cython's ``except``, a calling generator keeps whatever
exception its own caller was handling, as the ``__context__`` of later ones.
"""

cimport cython
from cpython.contextvars cimport PyContextVar_Set, get_value
from cpython.exc cimport PyErr_CheckSignals
from cpython.pythread cimport PyThread_get_thread_ident
from cpython.tuple cimport PyTuple_GET_ITEM
from libc.stdint cimport int64_t
from sys import exc_info

from cluster._cursor cimport load_u32

include "constants.pxi"
include "_small_messages.pxi"
include "_client_fields.pxi"
include "_ordinary_call.pxi"
include "_ordinary_run.pxi"
