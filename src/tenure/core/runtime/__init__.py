"""Threads, clocks and event loops: what every backend runs on."""
