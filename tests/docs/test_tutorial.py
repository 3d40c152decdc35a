"""Follow docs/tutorial.md step by step, with shorter delays in the simulated shop."""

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
from tests.support.nodes import free_ports

EXAMPLES = examples("docs/tutorial.md")
# The last example replaces one line of shipping.py.
BEFORE, AFTER = EXAMPLES["shipping"].split("coordinator = tenure.connect()\n")
EXAMPLES["machines"] = BEFORE + EXAMPLES["machines"] + AFTER


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with Reader(tmp_path) as reader:
        reader.save("shop.py", EXAMPLES["shop"].replace("SECONDS = 0.8", "SECONDS = 0.1"))
        reader.save("shipping.py", EXAMPLES["shipping"])
        yield reader


def test_every_program_is_run_here() -> None:
    assert set(EXAMPLES) == {"consumer", "shop", "shipping", "test_shipping", "machines"}


def test_one_replica_consumes_and_steps_down_on_request(reader: Reader) -> None:
    reader.save("consumer.py", EXAMPLES["consumer"])
    lines = typed("docs/tutorial.md", "python consumer.py").splitlines()
    replicas = [reader.start(f"exec {line}") for line in lines]
    leader = the_one_of(replicas, "consuming")
    look = typed("docs/tutorial.md", "7103 tenure elections")
    listed = re.compile(r"led +replica-\d +replica-\d, replica-\d .*no problems", re.DOTALL)
    eventually(lambda: listed.search(reader.run(f"set +e\n{look}\ntrue")), 60.0, "all are listed as healthy")
    reader.run(f"{look.splitlines()[0]}\n" + typed("docs/tutorial.md", "tenure step-down"))
    successor = the_one_of([each for each in replicas if each is not leader], "consuming")
    successor.end(signal.SIGINT)
    assert successor.process.returncode == 0


def deliver_and_kill_worker(reader: Reader, processes: list[Terminal], run_now: str) -> None:
    eventually(lambda: reader.start(run_now).process.wait(60) == 0, 60.0, "the job is registered")
    the_one_of(processes, "customer 2 has a parcel").end(signal.SIGKILL)

    def receipts() -> list[str]:
        return re.findall(r"customer (\d+) has a receipt", "".join(process.printed() for process in processes))

    def parcels() -> list[str]:
        return [file.read_text().strip() for file in reader.directory.glob("parcels/*")]

    # The kill can leave one receipt in doubt.
    customers = {str(number) for number in range(1, 21)}
    eventually(lambda: set(parcels()) == customers and len(receipts()) >= 19, 60.0, "every customer is served")
    assert (len(parcels()), len(receipts())) == (20, len(set(receipts())))


def test_shipping_survives_kill_on_sqlite(reader: Reader) -> None:
    pytest.importorskip("uvicorn")
    start = typed("docs/tutorial.md", "tenure.db python shipping.py")
    deliver_and_kill_worker(
        reader, [reader.start(start), reader.start(start)], typed("docs/tutorial.md", "tenure jobs run")
    )
    address = f"127.0.0.1:{free_ports(1)[0]}"
    third = f"{start.splitlines()[0]} TENURE_WEB_LISTEN={address}\n"
    # The exit status is 1 if the kill left a run in doubt.
    assert "shipping" in reader.run(third + typed("docs/tutorial.md", "tenure jobs list") + " || [ $? = 1 ]")
    reader.start(third + typed("docs/tutorial.md", "tenure web"))

    def dashboard_responds() -> bool:
        with suppress(OSError), urllib.request.urlopen(f"http://{address}/healthz"):
            return True
        return False

    eventually(dashboard_responds, 30.0, "the dashboard responds")


@pytest.mark.parametrize("program", ["shipping", "machines"])
def test_tutorial_unit_test_passes(reader: Reader, program: str) -> None:
    reader.save("shipping.py", EXAMPLES[program])
    reader.save("test_shipping.py", EXAMPLES["test_shipping"])
    assert "1 passed" in reader.run(typed("docs/tutorial.md", "pytest"))


def test_shipping_survives_kill_on_three_nodes(reader: Reader) -> None:
    reader.save("shipping.py", EXAMPLES["machines"])
    reader.save("shop.secret", "5e" * 32 + "\n")
    first = re.sub(r"10\.0\.0\.(\d):7101", r"127.0.0.1:710\1", typed("docs/tutorial.md", "TENURE_LISTEN"))
    processes = [reader.start(first.replace("7101 python", f"710{number} python")) for number in (1, 2, 3)]
    deliver_and_kill_worker(reader, processes, f"{first.splitlines()[1]}\ntenure jobs run shipping --yes")
