"""What operators ask of single nodes."""
