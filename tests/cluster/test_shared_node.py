"""With ``join``, one process runs the node, another takes over when it exits, and leases survive.

``test_prefork.py`` tests the same with a real server.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import tenure
import tenure.types
from tenure._connect_raft import replica_config
from tenure.cluster.config import NodeConfig
from tenure.cluster.platform import ancestors
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.files import LockedFile
from tenure.cluster.replica import replica_files, shared_node
from tenure.runtime.env import boot_clock
from tenure.runtime.io_thread import IoThread
from tests.cluster.program_shared_node import join_shared, node_pid
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.project_files import ROOT

BACK_WITHIN_S = 30.0


class Site:
    """The address and data directory that the processes on one machine share."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.data = directory / "data"
        (port,) = free_ports(1)
        self.listen = f"127.0.0.1:{port}"
        self.peers = ""
        self.processes: list[subprocess.Popen[str]] = []
        self.printed: dict[str, str] = {}

    @contextlib.contextmanager
    def joined(self) -> Iterator[tenure.Coordinator]:
        """Call ``join`` in the test process."""
        coordinator = join_shared(self.listen, str(self.directory / "data"), self.peers)
        yield coordinator
        coordinator.close(limit=0)

    def node(self) -> int:
        return node_pid(self.data)

    def start(self, mode: str = "plain") -> subprocess.Popen[str]:
        """Start a process and wait until its ``join`` call has returned."""
        process = self.begin(mode)
        self.wait_joined(process, mode)
        return process

    def begin(self, mode: str = "plain") -> subprocess.Popen[str]:
        arguments = [self.listen, str(self.directory / "data"), mode, self.peers]
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.cluster.program_shared_node", *arguments],
            cwd=ROOT,
            # The process stands for a sibling of the test process, and not for its child.
            env={**os.environ, ancestors.VARIABLE: ""},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.processes.append(process)
        return process

    def wait_joined(self, process: subprocess.Popen[str], mode: str = "plain") -> None:
        assert process.stdout is not None
        self.printed = {}
        while not {"seated", *(["child"] if mode == "fork" else [])} <= set(self.printed):
            word, _, rest = process.stdout.readline().strip().partition(" ")
            assert word, "the process has exited"
            self.printed[word] = rest

    def close(self) -> None:
        if "child" in self.printed:
            os.kill(int(self.printed["child"]), signal.SIGKILL)
        for process in self.processes:
            process.kill()
            process.wait()
            for pipe in (process.stdin, process.stdout):
                if pipe is not None:
                    pipe.close()


@pytest.fixture
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Site]]:
    """Three sites, as if on separate machines."""
    made = [Site(tmp_path_factory.mktemp("seats")) for _ in range(3)]
    yield made
    for site in made:
        site.close()


@pytest.fixture
def site(sites: list[Site]) -> Site:
    return sites[0]


def test_sibling_takes_over_and_keeps_its_leases(site: Site) -> None:
    first = site.start()
    with site.joined() as coordinator:
        assert site.node() == first.pid
        kept = coordinator.acquire("kept", lease_time=30, auto_extend=True)
        plain = coordinator.acquire("plain", lease_time=30)
        assert kept is not None
        assert plain is not None
        first.kill()
        assert coordinator.acquire("kept", timeout=BACK_WITHIN_S) is None
        assert site.node() == os.getpid()
        assert (kept.confidence, plain.confidence) == ("held", "held")
        assert isinstance(kept.extend(60), tenure.types.Extended)
        assert plain.release()
        later = coordinator.acquire("plain", lease_time=30)
        assert later is not None
        assert later.token > plain.token


def test_process_uses_the_group_while_it_reads_the_data_for_a_takeover(
    sites: list[Site], monkeypatch: pytest.MonkeyPatch
) -> None:
    for site in sites:
        site.peers = ",".join(each.listen for each in sites)
    for site, process in [(site, site.begin()) for site in sites]:
        site.wait_joined(process)
    reading, finish, open_storage = threading.Event(), threading.Event(), NodeConfig.open_storage

    def open_slowly(config: NodeConfig, env: RealEnv) -> Any:
        reading.set()
        finish.wait(30)
        return open_storage(config, env)

    monkeypatch.setattr(NodeConfig, "open_storage", open_slowly)
    with sites[0].joined() as coordinator, contextlib.ExitStack() as cleanup:
        cleanup.callback(finish.set)
        lease = coordinator.acquire("kept", lease_time=20, timeout=30)
        assert lease is not None
        sites[0].processes[0].kill()
        assert reading.wait(30)
        assert isinstance(lease.extend(60), tenure.types.Extended)


def test_closing_during_a_takeover_leaves_the_directory_unlocked(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    opened, finish, open_storage = threading.Event(), threading.Event(), NodeConfig.open_storage

    def open_slowly(config: NodeConfig, env: RealEnv) -> Any:
        storage = open_storage(config, env)
        opened.set()
        finish.wait(30)
        return storage

    first = site.start()
    monkeypatch.setattr(NodeConfig, "open_storage", open_slowly)
    with site.joined():
        first.kill()
        assert opened.wait(30)
    finish.set()
    assert site.start().pid == site.node()


def test_group_keeps_serving_during_a_takeover_on_one_machine(sites: list[Site]) -> None:
    for site in sites:
        site.peers = ",".join(each.listen for each in sites)
    begun = [(site, site.begin()) for site in sites]
    for site, process in begun:
        site.wait_joined(process)
    with sites[0].joined() as coordinator:
        held = coordinator.acquire("held", lease_time=60, auto_extend=True)
        assert held is not None
        begun[0][1].kill()
        assert isinstance(held.extend(120), tenure.types.Extended)
        eventually(lambda: sites[0].node() == os.getpid(), BACK_WITHIN_S)
        eventually(lambda: _all_connected(coordinator), BACK_WITHIN_S, "three members again")
        assert held.confidence == "held"


def _all_connected(coordinator: tenure.Coordinator) -> bool:
    status = coordinator.status()
    return len(status.members) == 3 and all(member["connected"] for member in status.members)


@pytest.mark.quick
def test_closed_node_hands_over_to_a_sibling(site: Site) -> None:
    with site.joined():
        assert site.node() == os.getpid()
        other = site.start()
    eventually(lambda: site.node() == other.pid, BACK_WITHIN_S)
    with site.joined() as again:
        assert again.acquire("job", timeout=BACK_WITHIN_S) is not None
        assert site.node() == other.pid


def test_closing_process_takes_over_while_it_still_has_work(site: Site) -> None:
    with site.joined() as node, site.joined() as busy:
        busy._begin_closing()
        busy.status()
        node.close()
        busy.records.put("result", b"saved", timeout=BACK_WITHIN_S)


def test_lease_expires_normally_across_a_takeover(site: Site) -> None:
    other = site.start()
    with site.joined() as coordinator:
        held = coordinator.acquire("job", lease_time=2.0)
        other.kill()
        waited = coordinator.acquire("job", wait_time=20.0)
        assert waited is not None
        assert held is not None
        assert held.lost.is_set()
        assert waited.token > held.token


@pytest.mark.shows("D2")
def test_forked_child_does_not_block_the_takeover(site: Site) -> None:
    parent = site.start("fork")
    assert site.node() == parent.pid
    assert site.printed["granted"] == "True"
    with site.joined() as coordinator:
        # The child survives, and it inherited the lock, the sockets and the connection from this process.
        parent.kill()
        parent.wait()
        assert coordinator.acquire("job", timeout=BACK_WITHIN_S) is not None
        assert site.node() == os.getpid()


@pytest.mark.shows("H1")
def test_deleted_lock_files_are_recreated(site: Site) -> None:
    """tmpwatch or a deploy script may delete these files, which must not stop a new worker from starting."""
    first = site.start()
    with site.joined() as sibling:
        locks = list(site.data.glob("lock.*"))
        for path in locks:
            path.unlink()
        newcomer = site.start()
        eventually(lambda: all(map(Path.exists, locks)) and site.node() == first.pid, 30, "the lock files are back")
        with site.joined() as later:
            lease = later.acquire("job", lease_time=30)
            assert lease is not None
            assert sibling.acquire("job") is None
            first.kill()
            eventually(lambda: site.node() in (os.getpid(), newcomer.pid), BACK_WITHIN_S, "another process takes over")
            assert isinstance(lease.extend(60), tenure.types.Extended)


@pytest.mark.shows("P17")
def test_journal_stays_with_a_busy_process_whose_lock_files_are_deleted(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(shared_node, "START_TIMEOUT_S", 0.0)
    monkeypatch.setattr(shared_node, "FAILURE_BACKOFF_S", 0.1)
    first = site.start()
    with site.joined() as sibling:
        first.send_signal(signal.SIGSTOP)
        os.waitpid(first.pid, os.WUNTRACED)
        for path in site.data.glob("lock*"):
            path.unlink()
        eventually(lambda: "shared_node.takeover_failed" in caplog.text, BACK_WITHIN_S)
        assert f"{str(site.data)!r} is in use" in caplog.text
        first.send_signal(signal.SIGCONT)
        lease = sibling.acquire("confirmed", lease_time=300, timeout=BACK_WITHIN_S)
        assert lease is not None
        first.kill()
        first.wait()
        assert sibling.acquire("confirmed", timeout=BACK_WITHIN_S) is None


@pytest.mark.shows("P17")
def test_new_worker_waits_for_a_busy_process_whose_lock_files_are_deleted(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(shared_node, "START_TIMEOUT_S", 0.0)
    first = site.start()
    first.send_signal(signal.SIGSTOP)
    os.waitpid(first.pid, os.WUNTRACED)
    for path in site.data.glob("lock*"):
        path.unlink()

    def work() -> bool:
        with site.joined() as worker:
            return worker.acquire("job", timeout=BACK_WITHIN_S) is not None

    with ThreadPoolExecutor() as pool:
        worked = pool.submit(work)
        eventually(lambda: worked.done() or "shared_node.takeover_failed" in caplog.text, BACK_WITHIN_S)
        first.send_signal(signal.SIGCONT)
        assert worked.result()


@pytest.mark.shows("U12")
def test_takeover_on_read_only_file_system_logs_advice_and_is_retried(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def read_only(path: str, **options: bool) -> LockedFile:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)

    monkeypatch.setattr(shared_node, "FAILURE_BACKOFF_S", 0.1)
    first = site.start()
    with site.joined() as sibling:
        with monkeypatch.context() as patch:
            patch.setattr(replica_files, "LockedFile", read_only)
            first.kill()
            eventually(lambda: "shared_node.takeover_failed" in caplog.text, BACK_WITHIN_S)
        assert "Mount the file system" in caplog.text
        assert "Traceback" not in caplog.text
        assert sibling.acquire("job", timeout=BACK_WITHIN_S) is not None


def test_node_process_publishes_its_state_after_the_lock_files_are_deleted(tmp_path: Path) -> None:
    config = replica_config({"listen": "127.0.0.1:1", "single": True, "data_dir": str(tmp_path)}, {})
    with (
        contextlib.closing(replica_files.ReplicaFiles(config, 0.0, replica_files.ProcessRole.WORKER)) as parent,
        contextlib.closing(replica_files.ReplicaFiles(config, 0.0, replica_files.ProcessRole.NODE_PROCESS)) as child,
    ):
        (tmp_path / replica_files.REPLICA).unlink()
        parent.restore()
        child.publish(ready=True)
        parent.refresh()
        assert parent.state.ready


def replace_directory(data: Path, copy: Path) -> None:
    data.rename(data.with_name("old"))
    shutil.copytree(copy, data, dirs_exist_ok=True)


def replace_files(data: Path, copy: Path) -> None:
    for path in copy.iterdir():
        if not path.name.startswith("lock"):
            path.replace(data / path.name)


@pytest.mark.shows("O32")
def test_node_stays_stopped_when_the_restore_deletes_the_marker(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_node, "FAILURE_BACKOFF_S", 0.0)
    with site.joined() as coordinator:
        copy = shutil.copytree(site.data, site.directory / "copy")
        assert coordinator.acquire("job", lease_time=600) is not None
        replace_directory(site.data, copy)
        marker = site.data / "replaced"
        eventually(marker.exists, BACK_WITHIN_S, "the node notices")
        marker.unlink()

        def has_stopped() -> bool:
            try:
                coordinator.records.get("key", timeout=0.5)
            except tenure.CoordinationError:
                return True
            return False

        eventually(has_stopped, BACK_WITHIN_S, "the node stops")
        with pytest.raises(tenure.CoordinationError, match="was deleted or replaced"):
            coordinator.acquire("job", timeout=3)


@pytest.mark.shows("O32")
@pytest.mark.parametrize("restore", [replace_directory, replace_files])
def test_replaced_data_stops_the_node_in_every_process(site: Site, restore: Callable[[Path, Path], None]) -> None:
    """Neither the deleted journal nor the old copy may confirm a write."""
    first = site.start()
    with site.joined() as sibling:
        copy = shutil.copytree(site.data, site.directory / "copy")
        sibling.records.put("after/copy", b"")
        restore(site.data, copy)

        def refusal() -> str:
            try:
                sibling.records.put("after/restore", b"", timeout=0.5)
            except tenure.CoordinationError as error:
                return str(error)
            return ""

        eventually(lambda: "was deleted or replaced" in refusal(), BACK_WITHIN_S, "the node stops, and says why")
        first.kill()
        first.wait()
        assert refusal()
    with pytest.raises(tenure.CoordinationError, match="was deleted or replaced"), site.joined():
        pass
    shutil.rmtree(site.data)
    with site.joined() as coordinator:
        assert coordinator.acquire("job") is not None


def test_asyncio_join(site: Site) -> None:
    async def main() -> list[Any]:
        options: dict[str, Any] = {"single": True, "data_dir": str(site.directory / "data")}
        one, other = [await tenure.aio.join(site.listen, **options) for _ in range(2)]
        outcomes = [await coordinator.acquire("job") for coordinator in (one, other)]
        for coordinator in (one, other):
            await coordinator.close(limit=0)
        return outcomes

    granted, refused = asyncio.run(main())
    assert granted.token > 0
    assert refused is None


def test_node_and_sibling_raise_unavailable_without_a_majority(site: Site) -> None:
    (elsewhere,) = free_ports(1)

    async def main() -> list[Any]:
        joins = [
            tenure.aio.join(site.listen, f"127.0.0.1:{elsewhere}", ephemeral=True, ready_timeout=1.5) for _ in range(2)
        ]
        return list(await asyncio.gather(*joins, return_exceptions=True))

    assert [type(outcome) for outcome in asyncio.run(main())] == [tenure.Unavailable] * 2


def test_address_or_directory_of_another_replica_is_rejected(site: Site) -> None:
    with site.joined():
        with pytest.raises(tenure.UsageError, match=r"the port is in use.*same directory"):
            tenure.join(site.listen, single=True, data_dir=str(site.directory / "other"))
        with pytest.raises(tenure.UsageError, match="in use by another node, with different settings: listen"):
            tenure.join("127.0.0.1:1", single=True, data_dir=str(site.data))


def test_takeover_forms_no_new_group_from_an_ephemeral_node(site: Site) -> None:
    first, second = (tenure.join(site.listen, single=True, ephemeral=True) for _ in range(2))
    assert second.acquire("job") is not None
    first.close(limit=0)
    # The request may be sent before the client has noticed that the connection is closed.
    with pytest.raises((tenure.Unavailable, tenure.Indeterminate), match="forms no new Raft group"):
        second.acquire("job", timeout=4)
    second.close(limit=0)
    with tenure.join(site.listen, single=True, ephemeral=True) as again:
        assert again.state("job").leader is None


def test_rollout_ready_stays_true_in_every_process_while_nothing_is_granted(site: Site) -> None:
    join = partial(tenure.join, site.listen, single=True, ephemeral=True)
    with join() as first, join() as second:
        first.close(limit=0)
        eventually(lambda: not second.status(timeout=BACK_WITHIN_S).has_quorum, BACK_WITHIN_S, "the takeover")
        with join(ready_timeout=0) as recycled:
            assert not recycled.ready(timeout=0.1)
            assert all(each.rollout_ready() for each in (first, second, recycled))


@pytest.mark.quick
def test_rollout_ready_is_always_true_without_a_node(site: Site) -> None:
    with tenure.connect(site.listen, wait=False) as unreachable, tenure.connect(site.listen, wait=False) as unused:
        assert asyncio.run(unreachable.aio.rollout_ready())
    assert unreachable.rollout_ready()
    assert unused.rollout_ready()


def test_process_that_has_closed_no_longer_makes_its_children_clients(site: Site) -> None:
    before = os.environ.get(ancestors.VARIABLE, "")
    with site.joined():
        site_marked = os.environ[ancestors.VARIABLE]
        with site.joined():
            pass
        assert os.environ[ancestors.VARIABLE] == site_marked != before
    assert os.environ[ancestors.VARIABLE] == before


@pytest.mark.parametrize(
    "given",
    [
        {"single": "yes"},
        {"ephemeral": 1},
        {"insecure": "no"},
        {"data_dir": 5},
        {"data_dir": "a\0b"},
        {"peers": 5},
        {"peers": [5]},
        {"listen": None},
        {"discover": "shop:7101"},
        {"discover": "shop"},
        {"discover": []},
        {"discover": 7101},
        {"voters": 4},
        {"replace_after": 0.99},
        {"zone": ""},
        {"zone": "z" * 256},
        {"cluster_id": "abc"},
    ],
)
def test_invalid_argument_is_rejected(site: Site, given: dict[str, Any]) -> None:
    arguments = {"listen": site.listen, "single": "peers" not in given, **given}
    with pytest.raises(tenure.UsageError, match=next(iter(given)).removesuffix("s")):
        tenure.join(**arguments)


@pytest.mark.parametrize("trouble", [OSError(errno.EMFILE, "too many open files"), MemoryError(), ValueError()])
def test_takeover_is_retried_after_an_error(site: Site, trouble: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    failed: list[str] = []

    def failing(path: str, shared: bool = False) -> LockedFile:
        if not failed:
            failed.append(path)
            raise trouble
        return LockedFile(path, shared=shared)

    with site.joined() as node, site.joined() as other:
        monkeypatch.setattr(replica_files, "LockedFile", failing)
        eventually(lambda: failed, 30, "a failed attempt")
        node.close()
        assert other.acquire("job", timeout=20) is not None


@pytest.mark.shows("J9")
def test_backoff_grows_while_the_takeover_fails(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[float] = []

    def failing(path: str, shared: bool = False) -> LockedFile:
        tried.append(boot_clock())
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(shared_node, "FAILURE_BACKOFF_S", 0.01)
    with site.joined(), site.joined():
        monkeypatch.setattr(replica_files, "LockedFile", failing)
        eventually(lambda: len(tried) >= 7, 30, "seven attempts")
    assert tried[6] - tried[0] > 0.6


def test_node_starts_if_the_shared_state_cannot_be_written(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    write = os.pwrite

    def full(fd: int, data: bytes, offset: int) -> int:
        if data.startswith(b'{"pid"'):
            raise OSError(errno.ENOSPC, "no space left on device")
        return write(fd, data, offset)

    monkeypatch.setattr(os, "pwrite", full)
    with site.joined() as node:
        assert node.acquire("job") is not None


def test_unexpected_error_is_raised_instead_of_hanging(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def failing(path: str, shared: bool = False) -> LockedFile:
        raise ZeroDivisionError

    monkeypatch.setattr(replica_files, "LockedFile", failing)
    with pytest.raises(ZeroDivisionError), site.joined():
        pass


def test_interrupt_during_startup_leaves_no_lock_behind(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    data = site.directory / "data"

    def begin() -> tenure.Coordinator:
        return tenure.join(site.listen, single=True, data_dir=str(data))

    def interrupted(io: IoThread[RealEnv], work: Coroutine[Any, Any, Any]) -> None:
        io.start(work)
        eventually((data / "lock").exists, 30, "the node's lock file exists")
        raise KeyboardInterrupt

    begin().close(limit=0)
    for turn in range(3):
        (data / "lock").unlink()
        with monkeypatch.context() as patched:
            patched.setattr(IoThread, "run", interrupted)
            with pytest.raises(KeyboardInterrupt):
                begin()
        with begin() as coordinator:
            lease = coordinator.acquire(f"job/{turn}")
            assert lease is not None
            lease.release()
