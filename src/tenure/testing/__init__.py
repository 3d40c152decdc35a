"""Tools for testing code that uses tenure: a manual clock, simulated lease loss, a job driver and real Raft groups.

>>> from tenure.testing import FakeCoordinator
>>> with FakeCoordinator() as coordinator:
...     lease = coordinator.acquire("reindex", lease_time=60)
...     coordinator.clock.advance(61)
...     lease.lost.is_set()
True
"""

from tenure.cli.child_process import free_ports
from tenure.testing._eventually import eventually
from tenure.testing._fake_coordinator import FakeCoordinator
from tenure.testing._job_driver import Crash, JobDriver, every_crash
from tenure.testing._manual_clock import ManualClock
from tenure.testing._node_group import NodeGroup
from tenure.testing._node_process import NodeProcess
from tenure.testing._store_contract import StoreContract

__all__ = [
    "Crash",
    "FakeCoordinator",
    "JobDriver",
    "ManualClock",
    "NodeGroup",
    "NodeProcess",
    "StoreContract",
    "eventually",
    "every_crash",
    "free_ports",
]
