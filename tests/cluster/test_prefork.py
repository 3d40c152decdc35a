"""Four gunicorn workers share one node through ``join``, and the worker that runs the node is killed."""

from __future__ import annotations

from tests.cluster.support_prefork import Gunicorn, share_a_node
from tests.cluster.support_prefork import gunicorn as gunicorn


def test_workers_share_a_node_that_is_killed_once(gunicorn: Gunicorn) -> None:
    share_a_node(gunicorn, runs=4)
