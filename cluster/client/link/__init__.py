"""The client's connection to the Raft leader, including retries and timeouts."""
