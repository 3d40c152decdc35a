"""The decisions of a managed group, as pure functions. The package ``replica`` carries them out.

The separation of this policy from Raft follows the ``app`` package of go-dqlite.
"""
