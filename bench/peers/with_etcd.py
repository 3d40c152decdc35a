"""Two locks on etcd, both over gRPC and with one lease for all locks of a client, like a session of its Go client.

aetcd only supplies the generated gRPC code, because its own lock grants a new lease for every acquire.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import grpc
from aetcd.rpc import rpc_pb2 as messages
from aetcd.rpc import rpc_pb2_grpc as stubs
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.proto_builder import MakeSimpleProtoClass

# The messages of etcd's v3lock.proto, which aetcd lacks. Their fields are numbered in this order.
BYTES, INT64 = FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_INT64
LockRequest = MakeSimpleProtoClass(OrderedDict(name=BYTES, lease=INT64), "v3lockpb.LockRequest")
LockResponse = MakeSimpleProtoClass(OrderedDict(header=BYTES, key=BYTES), "v3lockpb.LockResponse")
UnlockRequest = MakeSimpleProtoClass(OrderedDict(key=BYTES), "v3lockpb.UnlockRequest")


def created_at(key: bytes, revision: int) -> Any:
    """Return the condition that a key was created at this revision. An absent key has revision 0."""
    compare = messages.Compare
    return compare(key=key, target=compare.CREATE, result=compare.EQUAL, create_revision=revision)


def create_if_absent(key: bytes, lease: int) -> Any:
    put = messages.RequestOp(request_put=messages.PutRequest(key=key, lease=lease))
    return messages.TxnRequest(compare=[created_at(key, 0)], success=[put])


def delete_if_ours(key: bytes, revision: int) -> Any:
    """A plain delete would release the next holder's lock if our lease had expired."""
    delete = messages.RequestOp(request_delete_range=messages.DeleteRangeRequest(key=key))
    return messages.TxnRequest(compare=[created_at(key, revision)], success=[delete])


class Session:
    """One connection and one lease, which threads can share."""

    def __init__(self, address: str, lease_s: int) -> None:
        channel = grpc.insecure_channel(address)
        self._keys = stubs.KVStub(channel)
        self._leases = stubs.LeaseStub(channel)
        self._watches = stubs.WatchStub(channel)
        self._lock = channel.unary_unary("/v3lockpb.Lock/Lock", LockRequest.SerializeToString, LockResponse.FromString)
        self._unlock = channel.unary_unary("/v3lockpb.Lock/Unlock", UnlockRequest.SerializeToString)
        self._lease = self._leases.LeaseGrant(messages.LeaseGrantRequest(TTL=lease_s)).ID

    def renew(self) -> None:
        list(self._leases.LeaseKeepAlive(iter([messages.LeaseKeepAliveRequest(ID=self._lease)])))

    @contextmanager
    def transaction_lock(self, name: str) -> Iterator[None]:
        """The least that a lock can ask of etcd: one write to acquire, and one to release. It has no queue."""
        key = name.encode()
        while not (reply := self._keys.Txn(create_if_absent(key, self._lease))).succeeded:
            self._wait_for_change(key, reply.header.revision)
        yield
        released = self._keys.Txn(delete_if_ours(key, reply.header.revision))
        assert released.succeeded, "the lock was lost"

    def _wait_for_change(self, key: bytes, revision: int) -> None:
        # etcd serves a watch that starts in the past only every 100 ms. So watch from now on, and then read the key.
        request = messages.WatchRequest(create_request=messages.WatchCreateRequest(key=key))
        replies = self._watches.Watch(iter([request]))
        next(replies)
        held = self._keys.Range(messages.RangeRequest(key=key)).kvs
        if held and held[0].create_revision <= revision:
            next(replies)
        replies.cancel()

    @contextmanager
    def service_lock(self, name: str) -> Iterator[None]:
        """etcd's lock service, which runs the Go client's ``Mutex`` in the server, and queues its waiters."""
        held = self._lock(LockRequest(name=name.encode(), lease=self._lease))
        yield
        self._unlock(UnlockRequest(key=held.key))


async def uncontended_locks(address: str, lease_s: int) -> Any:
    """Return ``Session.transaction_lock`` for asyncio, without the waiting."""
    channel = grpc.aio.insecure_channel(address)
    keys = stubs.KVStub(channel)
    lease = await stubs.LeaseStub(channel).LeaseGrant(messages.LeaseGrantRequest(TTL=lease_s))

    @asynccontextmanager
    async def lock(name: str) -> AsyncIterator[None]:
        key = name.encode()
        reply = await keys.Txn(create_if_absent(key, lease.ID))
        assert reply.succeeded, "a free lock was not granted"
        yield
        released = await keys.Txn(delete_if_ours(key, reply.header.revision))
        assert released.succeeded, "the lock was lost"

    return lock
