"""The clients that wait for a lease or for a new record."""
