"""Single runs: electors that acquire a lease, run one action and release the lease."""
