"""The threads, clocks and event loops that every backend runs on."""
