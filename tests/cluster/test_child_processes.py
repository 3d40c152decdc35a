"""The children of a process that has called ``join`` are only clients, and prefork servers still hand over a vote."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.group.support import WITHIN_S, Fleet
from tests.integrations.support import Servers
from tests.support import eventually
from tests.support.nodes import free_ports

SHOP = """
import os, time
import tenure

coordinator = tenure.join(os.environ["LISTEN"], discover=os.environ["DISCOVER"], data_dir="data", replace_after=600)

def work(*_, **__):
    while not (coordinator.rollout_ready() and coordinator.ready()):
        time.sleep(0.05)
    assert coordinator.acquire(f"work/{os.getpid()}", timeout=30).release()
    os.write(1, b"has worked\\n")
"""
POOLS = """
import multiprocessing, os, signal, subprocess, sys
from concurrent.futures import ProcessPoolExecutor
import shop

if __name__ == "__main__":
    if os.fork() == 0:
        shop.work()
        signal.pause()
    subprocess.Popen([sys.executable, "-c", "import shop, signal; shop.work(); signal.pause()"])
    pools = [ProcessPoolExecutor(1, multiprocessing.get_context(kind)) for kind in ("fork", "spawn", "forkserver")]
    signal.signal(signal.SIGTERM, lambda *_: (shop.coordinator.close(), os._exit(0)))
    for pool in pools:
        pool.submit(shop.work)
    while True:
        shop.time.sleep(0.1)
"""
DAEMON = """
import os, time
import shop, tenure

if os.fork():
    os._exit(0)
while not os.path.exists("parent-has-exited"):
    time.sleep(0.05)
shop.work()
tenure.serve(shop.coordinator)
"""
HOSTS = """
import sys, threading
import shop

def post_worker_init(*_, **__):
    threading.Thread(target=shop.work, daemon=True).start()

def wsgi(environ, start_response): ...

async def asgi(scope, receive, send):
    await receive()
    post_worker_init()
    await send({"type": "lifespan.startup.complete"})
    await receive()
    await shop.coordinator.aio.close()
    await send({"type": "lifespan.shutdown.complete"})

if "uwsgi" in sys.modules:
    post_worker_init()
if "celery" in sys.modules:
    from celery import Celery, signals
    app = Celery(broker="memory://")
    signals.worker_process_init.connect(post_worker_init)
"""
FILES = {
    "shop.py": SHOP,
    "pools.py": POOLS,
    "daemon.py": DAEMON,
    "hosts.py": HOSTS,
    "gunicorn.conf.py": "def post_worker_init(worker): __import__('hosts').post_worker_init()",
}
UWSGI = f"uwsgi --virtualenv {sys.prefix} --master --enable-threads --die-on-term --lazy-apps --module hosts:wsgi"


@contextmanager
def third_replica(directory: Path) -> Iterator[tuple[Fleet, Servers]]:
    """Provide two replicas, and the means to start the one with which they form a group."""
    fleet = Fleet(directory)
    fleet.listed += [f"127.0.0.1:{port}" for port in free_ports(3)]
    variables = {"LISTEN": fleet.listed[0], "DISCOVER": ",".join(fleet.listed), "HOME": str(directory)}
    try:
        for address in fleet.listed[1:]:
            fleet.start(address)
        with Servers(directory, FILES, **variables) as servers:
            yield fleet, servers
    finally:
        fleet.stop()


def hands_over_its_vote(directory: Path, command: str, children: int) -> None:
    with third_replica(directory) as (fleet, servers):
        process = servers.start(command)
        eventually(lambda: servers.log().count("has worked") >= children, 2 * WITHIN_S, "every child has worked")
        fleet.await_ready(fleet.start())
        process.terminate()
        process.wait(WITHIN_S)
        fleet.await_voters(*fleet.running)


@pytest.mark.shows("M5")
def test_voter_hands_over_its_vote_although_its_children_still_run(tmp_path: Path) -> None:
    hands_over_its_vote(tmp_path, "python pools.py", children=5)


@pytest.mark.parametrize(
    "command",
    [
        pytest.param("gunicorn hosts:wsgi --workers 2 --bind 127.0.0.1:0", id="gunicorn"),
        pytest.param("gunicorn hosts:wsgi --workers 2 --bind 127.0.0.1:0 --preload", id="preload"),
        pytest.param("uvicorn hosts:asgi --workers 2 --port 0", id="uvicorn"),
        pytest.param(f"{UWSGI} --processes 2 --http-socket 127.0.0.1:0", id="uwsgi"),
        pytest.param("celery --app hosts worker --concurrency 2", id="celery"),
    ],
)
def test_prefork_server_that_joins_at_import_hands_over_its_vote(tmp_path: Path, command: str) -> None:
    if not shutil.which(program := command.split()[0], path=Path(sys.executable).parent):
        pytest.skip(f"{program} is not installed")
    hands_over_its_vote(tmp_path, command, children=2)


def test_child_that_first_joins_after_its_parent_has_exited_runs_the_node(tmp_path: Path) -> None:
    with third_replica(tmp_path) as (_, servers):
        servers.start("python daemon.py").wait(WITHIN_S)
        (tmp_path / "parent-has-exited").touch()
        servers.wait_for("has worked")
