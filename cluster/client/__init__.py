"""The raft client: the backend that asks the raft leader.

Knows: the protocol, connections, this process's clock. Must not know: Raft, the storage, the server, electors.
"""
