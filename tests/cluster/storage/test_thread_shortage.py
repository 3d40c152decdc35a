"""When a node cannot start a thread, the job is reported as failed and the next job tries again."""

from __future__ import annotations

import asyncio
import threading

import pytest

from tenure.cluster.platform.env import RealEnv


@pytest.mark.parametrize("kind", ["on_disk_thread", "on_work_thread"])
def test_thread_start_failure_is_reported_and_next_job_runs(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    async def history() -> None:
        env = RealEnv(asyncio.get_running_loop())
        reported: asyncio.Queue[BaseException | None] = asyncio.Queue()
        done: list[int] = []
        with monkeypatch.context() as short:
            short.setattr(threading.Thread, "start", refuse)
            getattr(env, kind)(lambda: done.append(1), reported.put_nowait)
        assert isinstance(await asyncio.wait_for(reported.get(), 10), RuntimeError)
        getattr(env, kind)(lambda: done.append(2), reported.put_nowait)
        assert await asyncio.wait_for(reported.get(), 10) is None
        assert done == [2]
        env.close()

    asyncio.run(history())
