"""The commands that run or manage raft nodes."""
