"""A Raft node that holds a lease and works on two jobs. The service is down until ``DIRECTORY/finish`` exists.

Usage: ``program_backlog ADDRESS PEERS DIRECTORY``.
"""

from __future__ import annotations

import logging
import os
import sys
from pathlib import Path

import tenure
from tenure.jobs import Run

address, peers, directory = sys.argv[1], sys.argv[2], Path(sys.argv[3])
logging.basicConfig(level=logging.WARNING, filename=directory / f"{os.getpid()}.log")
coordinator = tenure.join(address, peers, data_dir=str(directory / address))


def send(id: str) -> None:
    if not (directory / "finish").exists():
        raise ConnectionRefusedError("the mail server is down")
    with (directory / "mails").open("a") as file:
        file.write(f"{id}\n")


@tenure.job(coordinator, "mail", concurrency=16, max_attempts=1000, backoff=(1, 60))
def mail(run: Run) -> None:
    run.step("send", lambda key: send(run.id), retry_on=ConnectionRefusedError)


while not coordinator.ready():
    pass
lease = coordinator.acquire(f"holder/{os.getpid()}", auto_extend=True)
tenure.serve(coordinator, mail, tenure.job(coordinator, "other")(lambda run: None))
