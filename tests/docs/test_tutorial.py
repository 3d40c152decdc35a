"""The programs of docs/tutorial.md run as they stand, and show what the page says. Only the shop is quicker."""

from __future__ import annotations

import re
import signal
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, Terminal, the_one_of
from tests.support import eventually
from tests.support_cluster import free_ports

EXAMPLES = examples("docs/tutorial.md")


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with Reader(tmp_path) as reader:
        reader.save("shop.py", EXAMPLES["shop"].replace("SECONDS = 0.4", "SECONDS = 0.1"))
        reader.save("billing.py", EXAMPLES["billing"])
        yield reader


def test_every_program_is_run_here() -> None:
    assert set(EXAMPLES) == {"shop", "billing", "test_billing", "machines"}


def bill_through_a_kill(reader: Reader, processes: list[Terminal], run_now: str) -> None:
    eventually(lambda: reader.start(run_now).process.wait(60) == 0, 60.0, "the job is registered")
    the_one_of(processes, "customer 2 is charged").end(signal.SIGKILL)
    the_one_of(processes, "customer 20 has a receipt")
    assert sorted(int(file.read_text()) for file in reader.directory.glob("charges/*")) == list(range(1, 21))
    receipts = re.findall(r"customer (\d+) has a receipt", "".join(process.printed() for process in processes))
    assert len(receipts) == len(set(receipts)) >= 19


def test_laptop_bills_through_a_kill_and_shows_it(reader: Reader) -> None:
    pytest.importorskip("uvicorn")
    start = typed("docs/tutorial.md", "tenure.db python billing.py")
    bill_through_a_kill(
        reader, [reader.start(start), reader.start(start)], typed("docs/tutorial.md", "tenure jobs run")
    )
    address = f"127.0.0.1:{free_ports(1)[0]}"
    third = f"{start.splitlines()[0]} TENURE_WEB_LISTEN={address}\n"
    # The exit status is 1 if the kill has left a doubt.
    assert "billing" in reader.run(third + typed("docs/tutorial.md", "tenure jobs list") + " || [ $? = 1 ]")
    reader.start(third + typed("docs/tutorial.md", "tenure web"))

    def answers() -> bool:
        with suppress(OSError), urllib.request.urlopen(f"http://{address}/healthz"):
            return True
        return False

    eventually(answers, 30.0, "the page answers")


@pytest.mark.parametrize("program", ["billing", "machines"])
def test_its_own_test_passes(reader: Reader, program: str) -> None:
    reader.save("billing.py", EXAMPLES[program])
    reader.save("test_billing.py", EXAMPLES["test_billing"])
    assert "1 passed" in reader.run(typed("docs/tutorial.md", "pytest"))


def test_three_machines_bill_through_a_kill(reader: Reader) -> None:
    reader.save("billing.py", EXAMPLES["machines"])
    reader.save("shop.secret", "5e" * 32 + "\n")
    first = re.sub(r"10\.0\.0\.(\d):7101", r"127.0.0.1:710\1", typed("docs/tutorial.md", "OWN_ADDRESS"))
    processes = [reader.start(first.replace("7101 python", f"710{number} python")) for number in (1, 2, 3)]
    bill_through_a_kill(reader, processes, f"{first.splitlines()[0]}\ntenure jobs run billing")
