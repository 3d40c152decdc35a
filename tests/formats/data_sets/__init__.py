"""Whole data sets that releases have written, one directory for each commit. They are never changed or removed."""
