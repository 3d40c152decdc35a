"""Embedded replicas in containers: what the election timeout buys under load, and what it costs at a failover."""
