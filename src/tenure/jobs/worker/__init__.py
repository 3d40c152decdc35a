"""Finds the runs that this process should execute and passes them to the executor."""
