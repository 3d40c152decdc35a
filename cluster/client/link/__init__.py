"""The way to the raft leader: connections, retries and timeouts."""
