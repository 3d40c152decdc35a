"""The ``leader_only`` decorator."""
