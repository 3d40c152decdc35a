"""A billing workload under many simultaneous faults. See ``python -m bench.billing --help``."""
