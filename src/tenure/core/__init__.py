"""Coordinators, leases and records. This package is independent of any particular backend."""
