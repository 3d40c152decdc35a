"""The decorator ``leader_only``."""
