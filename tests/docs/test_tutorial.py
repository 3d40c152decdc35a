"""The programs of docs/tutorial.md run as they stand, and show what the page says.

Knows: what each prints, and who takes over. Must not know: how names are granted.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, Terminal, the_one_of

PAGE = "docs/tutorial.md"


def test_every_program_is_run_here() -> None:
    assert set(examples(PAGE)) == {"alone", "named", "three", "numbered", "machines"}


@pytest.mark.parametrize("name", ["alone", "named"])
def test_one_process_sends_invoices(name: str, tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        reader.save("invoices.py", examples(PAGE)[name])
        process = reader.start("python invoices.py")
        the_one_of([process], "invoice 2 is sent")
        assert sent(process)[:2] == [1, 2]


@pytest.mark.parametrize(("name", "goes_on"), [("three", False), ("numbered", True), ("machines", True)])
def test_one_of_three_sends_and_another_takes_over(name: str, goes_on: bool, tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        reader.save("invoices.py", examples(PAGE)[name])
        processes = [reader.start(lines) for lines in three_terminals(name)]
        sender = the_one_of(processes, "invoice 2 is sent")
        sender.end()
        successor = the_one_of([process for process in processes if process is not sender], "is sent")
        # A number that was taken just before the end may be missing, as the page says. None comes twice.
        assert sent(successor)[0] - sent(sender)[-1] in (1, 2) if goes_on else sent(successor)[0] == 1


def three_terminals(name: str) -> list[str]:
    if name != "machines":
        return typed("docs/tutorial.md", "invoices.py 0").splitlines()
    first = typed("docs/tutorial.md", "SHOP_SECRET").replace("…", "5e" * 32)
    machines = [first.replace("10.0.0.1", f"10.0.0.{number}", 1) for number in (1, 2, 3)]
    return [re.sub(r"10\.0\.0\.(\d):7101", r"127.0.0.1:710\1", lines) for lines in machines]


def sent(process: Terminal) -> list[int]:
    return [int(number) for number in re.findall(r"^invoice (\d+) is sent$", process.printed(), re.MULTILINE)]
