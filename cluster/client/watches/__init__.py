"""Follows lease events and record changes."""
