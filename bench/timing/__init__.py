"""Limits on elapsed time. They need an idle machine, which is why they are not among the tests."""
