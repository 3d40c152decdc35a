"""The ``TENURE_*`` settings: their names, their values, and the backend that they select.

``join``, ``connect``, the framework integrations and the command line all read them here. Each function takes the
variables as a mapping, so that an integration can lay an application's settings over the environment.
"""
