"""Commands that run or manage Raft nodes."""
