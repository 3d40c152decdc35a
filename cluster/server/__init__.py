"""The server side of a node: handles client requests, batches them into log entries and keeps cluster time.

It uses the log only through ``ports.ReplicatedLog``, so it does not depend on how the log is replicated or stored.
"""
