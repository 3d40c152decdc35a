"""Freezes the README's leader with SIGSTOP, on a Raft group and in real time."""

from __future__ import annotations

import re
import signal
import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.docs.markdown import examples
from tests.docs.support_terminals import Reader, Terminal
from tests.support import eventually
from tests.support.nodes import NodeGroup

RECORD = """\
    with open("rounds", "a") as record:
        record.write(f"{os.getpid()} {getattr(tenure.current_lease(), 'token', 0)}\\n")
"""
LOOPS = {
    "endless": "def consume(stop):\n    while not stop.wait(1):\n",
    "endless-asyncio": "def consume(stop):\n    while not await stop.wait(1):\n",
}


def program(form: str, name: str, lease_time: int) -> str:
    """Return the README's program in one of its forms. It is a client, because a frozen node could elect nobody."""
    head, body, tail = re.split(r"def consume\(stop\):\n((?: .*\n)+)", examples("README.md")["election"])
    head = re.sub(r"tenure\.join\(.*", "tenure.connect(timeout=30)", head)
    head = head.replace('"consumer"', f"{name!r}, lease_time={lease_time}")
    function = f"def consume(stop):\n{RECORD}{body}"
    if form in LOOPS:
        head = head.replace(", pause=1", "")
        function = LOOPS[form] + textwrap.indent(f"{RECORD}{body}    tenure.heartbeat()\n", "    ")
    if form.endswith("asyncio"):
        head = head.replace("tenure.leader", "tenure.aio.leader") + "async "
        tail = "asyncio.run(tenure.aio.serve(coordinator, consume))"
    return f"import asyncio, os\n{head}{function}{tail}"


def freeze_leader(copies: dict[int, Terminal], record: Path) -> bool:
    """Freeze the leader in its sleep until the other copy has worked. Return whether it then began another round."""
    before = len(record.read_text().splitlines())

    def rounds() -> list[list[int]]:
        return [list(map(int, line.split())) for line in record.read_text().splitlines()[before:]]

    eventually(rounds, 120, "a round begins")
    pid, token = rounds()[-1]
    leader = copies[pid]
    leader.process.send_signal(signal.SIGSTOP)
    eventually(lambda: rounds()[-1][0] != pid, 120, "the successor works")
    leader.process.send_signal(signal.SIGCONT)
    eventually(lambda: re.search(rf"term_ended .*token={token}", leader.printed()), 120, "the old leader stops")
    tokens = [token for _, token in rounds()]
    return tokens != sorted(tokens)


@pytest.mark.shows("P1")
@pytest.mark.parametrize("form", ["repeated", "asyncio", *LOOPS])
@pytest.mark.parametrize(
    ("pairs", "freezes", "lease_time"),
    [pytest.param(1, 1, 4, id="once"), pytest.param(10, 5, 10, id="50-times", marks=pytest.mark.campaign)],
)
def test_no_round_begins_after_the_successors_first(
    tenure_group: NodeGroup, tmp_path: Path, form: str, pairs: int, freezes: int, lease_time: int
) -> None:
    def count_late_rounds(pair: int) -> int:
        with Reader(tmp_path / str(pair), TENURE_CONNECT=tenure_group.endpoints) as reader:
            reader.save("rounds", "")
            reader.save("leader.py", program(form, f"{form}-{pair}-of-{pairs}", lease_time))
            terminals = [reader.start("exec python leader.py") for _ in range(2)]
            copies = {each.process.pid: each for each in terminals}
            return sum(freeze_leader(copies, reader.directory / "rounds") for _ in range(freezes))

    tenure_group.start()
    with ThreadPoolExecutor(pairs) as threads:
        assert sum(threads.map(count_late_rounds, range(pairs))) == 0
