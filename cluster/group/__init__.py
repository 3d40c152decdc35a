"""Managed groups: replicas that find each other, form one Raft group, and keep the right number of voters.

``forming`` and ``policy`` make the decisions, as pure functions. ``manager`` carries out the policy on the Raft leader.
``tracker`` keeps a replica in touch with its group, and ``replica`` restarts the local node when its part changes.

The separation of this policy from Raft follows the ``app`` package of go-dqlite.
"""
