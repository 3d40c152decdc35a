"""The exceptions of jobs. A job's function raises most of them to control whether and when its run is retried.

The classes are defined in ``tenure.errors``. Stored runs name them by this module, so it must keep all of them.
"""

# ``NotDone`` needs this module inside a step, where an import that fails would put the step in doubt.
import email.utils  # noqa: F401

from tenure.errors import Cancel as Cancel
from tenure.errors import NonRetryableError as NonRetryableError
from tenure.errors import NotDone as NotDone
from tenure.errors import RunNotFound as RunNotFound
