"""Long-running leadership: latches and ``leader``."""
