"""Billing under every fault at once. ``python -m bench.billing --help`` says more."""
