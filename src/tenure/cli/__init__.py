"""The command-line interface. Each command is a module here, or in the ``group`` subpackage if it needs Raft."""
