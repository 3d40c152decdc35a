"""The command line. Each command is a module here, or in ``group`` if it needs a raft group."""
