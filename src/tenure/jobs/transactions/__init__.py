"""Steps and submissions that commit together with the user's own transaction.

No module here imports a database library. They use those that the application has imported.
"""
