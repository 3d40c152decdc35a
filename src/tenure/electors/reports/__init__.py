"""What processes publish about their elections, and how operators read it."""
