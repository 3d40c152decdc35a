"""The migrations of the table ``tenure_submission``."""
