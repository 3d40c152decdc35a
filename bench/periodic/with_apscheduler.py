"""One process running APScheduler 3.

Without a lock, there is a single process with a job store, as the documentation requires. With the Redis lock, every
process schedules all jobs and runs a job only if it gets that job's lock. With tenure, all processes share the job
store.
"""

from __future__ import annotations

from typing import Any

from apscheduler.schedulers.blocking import BlockingScheduler

from bench.periodic.jobs import FORM, JOBS, LEASE_S, NODES, REDIS, TURN_S, first, started, work


def work_locked(job: int) -> None:
    import redis

    lock = redis.Redis.from_url(REDIS).lock(f"job-{job}", timeout=LEASE_S)
    if lock.acquire(blocking=False):
        try:
            work(job)
        finally:
            # If the lock is kept until it expires, processes that are late do not run the job again.
            if FORM != "redis-kept":
                lock.release()


def run(scheduler: Any, function: object, store: str = "") -> None:
    if store:
        scheduler.add_jobstore("sqlalchemy", url=f"sqlite:///{store}", engine_options={"connect_args": {"timeout": 30}})
    for job in range(JOBS):
        scheduler.add_job(
            function, "interval", args=[job], id=f"job-{job}", replace_existing=True,
            seconds=TURN_S, start_date=first(job), misfire_grace_time=int(TURN_S / 2),
        )  # fmt: skip
    started()
    scheduler.start()


def main() -> None:
    if FORM == "alone":
        run(BlockingScheduler(timezone="UTC"), work, "jobs.sqlite")
    elif FORM.startswith("redis"):
        run(BlockingScheduler(timezone="UTC"), work_locked)
    else:
        import tenure
        from tenure.integrations import apscheduler

        with tenure.connect(NODES) as coordinator:
            options = tenure.ElectionOptions(lease_time=LEASE_S)
            run(
                apscheduler.BlockingScheduler(coordinator=coordinator, leader_options=options, timezone="UTC"),
                work,
                "jobs.sqlite",
            )


if __name__ == "__main__":
    main()
