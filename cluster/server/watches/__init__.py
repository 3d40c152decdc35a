"""Keeps recent events and record changes, and serves them to watchers."""
