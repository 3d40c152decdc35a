"""tenure's management commands."""
