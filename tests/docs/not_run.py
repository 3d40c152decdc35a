"""Prefixes of the commands in the docs that no test runs, grouped by reason."""

NOT_RUN = {
    "needs cert-manager, which runs in containers": ("apiVersion: cert-manager.io/",),
    "needs the network or a compiler; .ci/run, tox and tests/project run equivalent commands": (
        "python -m venv .venv ",
        "python -m pip install ",
        "pip install '",
        "python3 -m venv /opt/shop/venv ",
        "tox -e constraints",
        "tox --recreate",
    ),
    "would run the tests inside a test": ("python -m pytest ", "python -m tests.simulation "),
}
BEGINNINGS = tuple(beginning for lines in NOT_RUN.values() for beginning in lines)
