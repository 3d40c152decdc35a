"""Commands that run another program under a lease."""
