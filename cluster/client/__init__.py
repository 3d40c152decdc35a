"""The client: coordinators, leases, and the way to the raft leader.

Knows: the protocol, connections, this process's clock. Must not know: Raft, the storage, the server, electors.
"""

from tenure.cluster.client.connect import connect as connect
from tenure.cluster.client.connect import connect_async as connect_async
from tenure.cluster.client.connector import Connector as Connector
from tenure.cluster.client.connector import TcpConnector as TcpConnector
from tenure.cluster.client.coordinator import AsyncCoordinator as AsyncCoordinator
from tenure.cluster.client.coordinator import Coordinator as Coordinator
from tenure.cluster.client.io_thread import IoService as IoService
from tenure.cluster.client.io_thread import IoThread as IoThread
from tenure.cluster.client.io_thread import on_io_thread as on_io_thread
from tenure.cluster.client.lease import AsyncLease as AsyncLease
from tenure.cluster.client.lease import Lease as Lease
from tenure.cluster.client.lease_set import AsyncLeaseSet as AsyncLeaseSet
from tenure.cluster.client.lease_set import LeaseSet as LeaseSet
from tenure.cluster.client.lease_state import LostEvent as LostEvent
from tenure.cluster.client.records import AsyncRecords as AsyncRecords
from tenure.cluster.client.records import Records as Records
from tenure.cluster.client.schedules import ScheduledRun as ScheduledRun
from tenure.cluster.client.schedules import ScheduleState as ScheduleState
from tenure.cluster.client.watch import AsyncRecordWatch as AsyncRecordWatch
from tenure.cluster.client.watch import AsyncWatch as AsyncWatch
from tenure.cluster.client.watch import RecordWatch as RecordWatch
from tenure.cluster.client.watch import Watch as Watch
from tenure.core.candidates import Candidacy as Candidacy
from tenure.core.candidates import CandidateInfo as CandidateInfo
from tenure.core.candidates import Candidates as Candidates
from tenure.core.values import ClusterStatus as ClusterStatus
from tenure.core.values import EventKind as EventKind
from tenure.core.values import Extended as Extended
from tenure.core.values import ExtendOutcome as ExtendOutcome
from tenure.core.values import LeaderGroupState as LeaderGroupState
from tenure.core.values import LeaderInfo as LeaderInfo
from tenure.core.values import LeaderState as LeaderState
from tenure.core.values import LeaseEvent as LeaseEvent
from tenure.core.values import LeaseInfo as LeaseInfo
from tenure.core.values import LeasePeriod as LeasePeriod
from tenure.core.values import MemberInfo as MemberInfo
from tenure.core.values import NotHeld as NotHeld
from tenure.core.values import Record as Record
from tenure.core.values import Unknown as Unknown
from tenure.core.values import WatchGap as WatchGap
