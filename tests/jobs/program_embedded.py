"""A worker program that is also a Raft node. Its step blocks until the file ``DIRECTORY/finish`` exists.

Usage: ``program_embedded ADDRESS PEERS DIRECTORY``.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from pathlib import Path

import tenure
from tenure.jobs import Run

address, peers, directory = sys.argv[1], sys.argv[2], Path(sys.argv[3])
logging.basicConfig(level=logging.INFO, filename=directory / f"{os.getpid()}.log")


def send(key: str) -> None:
    with (directory / "mails").open("a") as file:
        file.write(f"{os.getpid()}\n")
    while not (directory / "finish").exists():
        time.sleep(0.01)


def mail(run: Run) -> None:
    run.step("send", send)


coordinator = tenure.join(address, peers, data_dir=str(directory / address))
tenure.serve(coordinator, tenure.job(coordinator, "mail", lease_time=5)(mail))
