"""Django discovers management commands in this package."""
