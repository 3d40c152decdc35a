"""The command line. Each command is a module in this package, or in ``group`` if it needs a Raft group."""
