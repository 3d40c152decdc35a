"""The raft leader's service: what time it is, what is proposed, who waits, who asks.

Knows: clients, batches, the lease table, cluster time. Must not know: how the log is replicated or stored.
"""
