"""What operators use to inspect and manage jobs."""
