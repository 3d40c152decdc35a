"""The client: coordinators, leases, and the way to the raft leader.

Knows: the protocol, connections, this process's clock. Must not know: Raft, the storage, the server, electors.
"""

from tenure.cluster.client.connect import connect as connect
from tenure.cluster.client.connect import connect_async as connect_async
from tenure.cluster.client.connector import Connector as Connector
from tenure.cluster.client.connector import TcpConnector as TcpConnector
from tenure.cluster.client.coordinator import AsyncCoordinator as AsyncCoordinator
from tenure.cluster.client.coordinator import Coordinator as Coordinator
from tenure.cluster.client.coordinator import clock_of as clock_of
from tenure.cluster.client.election.candidacy import Candidacy as Candidacy
from tenure.cluster.client.election.candidates import CandidateInfo as CandidateInfo
from tenure.cluster.client.election.candidates import Candidates as Candidates
from tenure.cluster.client.io_thread import IoService as IoService
from tenure.cluster.client.io_thread import IoThread as IoThread
from tenure.cluster.client.io_thread import on_io_thread as on_io_thread
from tenure.cluster.client.lease import AsyncLease as AsyncLease
from tenure.cluster.client.lease import Lease as Lease
from tenure.cluster.client.lease_history import LeasePeriod as LeasePeriod
from tenure.cluster.client.lease_set import AsyncLeaseSet as AsyncLeaseSet
from tenure.cluster.client.lease_set import LeaseSet as LeaseSet
from tenure.cluster.client.lease_state import LostEvent as LostEvent
from tenure.cluster.client.record_watch import AsyncRecordWatch as AsyncRecordWatch
from tenure.cluster.client.record_watch import RecordWatch as RecordWatch
from tenure.cluster.client.records import AsyncRecords as AsyncRecords
from tenure.cluster.client.records import Records as Records
from tenure.cluster.client.schedules import ScheduledRun as ScheduledRun
from tenure.cluster.client.schedules import ScheduleState as ScheduleState
from tenure.cluster.client.values import ClusterStatus as ClusterStatus
from tenure.cluster.client.values import Extended as Extended
from tenure.cluster.client.values import ExtendOutcome as ExtendOutcome
from tenure.cluster.client.values import LeaderGroupState as LeaderGroupState
from tenure.cluster.client.values import LeaderInfo as LeaderInfo
from tenure.cluster.client.values import LeaderState as LeaderState
from tenure.cluster.client.values import LeaseInfo as LeaseInfo
from tenure.cluster.client.values import MemberInfo as MemberInfo
from tenure.cluster.client.values import NotHeld as NotHeld
from tenure.cluster.client.values import Record as Record
from tenure.cluster.client.values import Unknown as Unknown
from tenure.cluster.client.watch import AsyncWatch as AsyncWatch
from tenure.cluster.client.watch import Watch as Watch
from tenure.cluster.client.watch_events import EventKind as EventKind
from tenure.cluster.client.watch_events import LeaseEvent as LeaseEvent
from tenure.cluster.client.watch_events import WatchGap as WatchGap
