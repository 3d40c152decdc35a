"""Runs an earlier release beside this one, through a rolling upgrade and a rollback."""
