"""When an embedded node stops itself, during startup or later, its program promptly gets an error with the reason."""

from __future__ import annotations

import errno
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure import connect
from tenure.cluster.storage.meta import Meta
from tests.support import eventually
from tests.support.nodes import free_ports

WITHIN_S = 60.0
# Longer than a test may take, so that the error cannot come from this timeout.
READY_S = 600.0


def join(directory: Path, listen: str, **more: Any) -> tenure.Coordinator:
    return tenure.join(listen, data_dir=str(directory / listen), ready_timeout=READY_S, **more)


def startup_error(directory: Path, listen: str, **more: Any) -> tenure.CoordinationError:
    """Return the error that ``join`` raises when its node stops during startup."""
    with pytest.raises(tenure.CoordinationError) as caught:
        join(directory, listen, **more).close(limit=0)
    assert not isinstance(caught.value, tenure.Unavailable), caught.value
    return caught.value


def test_full_disk_is_reported_at_startup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save = Meta.save

    def full(meta: Meta, **changed: Any) -> None:
        if "incarnation" not in changed:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        save(meta, **changed)

    (port,) = free_ports(1)
    with monkeypatch.context() as patch:
        patch.setattr(Meta, "save", full)
        assert "No space left on device" in startup_error(tmp_path, f"127.0.0.1:{port}", single=True).detail
    with join(tmp_path, f"127.0.0.1:{port}", single=True) as coordinator:
        assert coordinator.acquire("job") is not None, "there is space again, and nothing is locked"
        coordinator.close(limit=0)


def test_removed_member_is_reported_at_restart(tmp_path: Path) -> None:
    first, second = (f"127.0.0.1:{port}" for port in free_ports(2))
    with (
        join(tmp_path, first, single=True),
        connect(first, timeout=WITHIN_S, role="admin") as operator,
        ThreadPoolExecutor(1) as other,
    ):
        newcomer = other.submit(join, tmp_path, second, peers=[first])
        operator.members.add(second)
        with newcomer.result(WITHIN_S) as member:
            operator.members.remove(second)
            member.close(limit=0)
        assert "was removed from its Raft group" in startup_error(tmp_path, second, peers=[first]).detail


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_later_failure_is_reported_to_the_embedding_process(tmp_path: Path) -> None:
    (port,) = free_ports(1)

    with join(tmp_path, f"127.0.0.1:{port}", single=True) as coordinator, open("/dev/full", "wb") as full:
        (journal,) = (fd for fd in Path("/proc/self/fd").iterdir() if fd.resolve() in set(tmp_path.rglob("journal-*")))
        os.dup2(full.fileno(), int(journal.name), inheritable=False)

        def failure_reported() -> bool:
            with pytest.raises(tenure.CoordinationError) as caught:
                coordinator.acquire("job", timeout=0.5)
            return isinstance(caught.value, tenure.Unavailable) and "No space left on device" in caught.value.detail

        eventually(failure_reported, WITHIN_S)
        coordinator.close(limit=0)
