"""Finds the runs that a process should execute, and hands them to the executor."""
