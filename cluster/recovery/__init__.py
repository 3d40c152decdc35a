"""Backups, restores, and the recovery of a group that has lost its majority."""
