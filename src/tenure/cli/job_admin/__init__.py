"""Commands that show and manage jobs."""
