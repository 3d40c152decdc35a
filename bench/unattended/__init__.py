"""Check that jobs survive crashes and maintenance without an operator. See ``python -m bench.unattended --help``."""
