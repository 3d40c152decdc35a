"""A year in the life of a managed Raft group, compressed. See ``python -m bench.year --help``."""
