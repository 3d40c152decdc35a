"""Support for steps and submissions that commit in the application's own database transaction.

These modules do not load any database library. They only use libraries that the application has already imported.
"""
