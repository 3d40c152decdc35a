"""Coordinators, leases and records, on any backend.

Knows: what a lease promises its holder, and how threads and tasks wait. Must not know: Raft, a store, electors.
"""
