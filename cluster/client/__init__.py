"""The Raft client: the backend that sends each operation to the Raft leader.

It depends only on the wire protocol, the network layer and this process's clock. It must not import the consensus,
storage or server code, or the electors.
"""
