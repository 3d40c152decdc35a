"""Integrations with web frameworks, schedulers and monitoring tools.

Each module requires its third-party library, so ``import tenure`` does not import any of them.
"""
