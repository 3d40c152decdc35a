"""Takes runs and scheduled times through their attempts, for a worker or for a waiting caller."""
