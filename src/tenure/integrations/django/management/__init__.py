"""What Django finds by its place."""
