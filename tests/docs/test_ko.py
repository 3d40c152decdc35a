"""The program of docs/ko.md, the quick start in Korean, runs as it stands."""

from __future__ import annotations

import re
from pathlib import Path

from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, the_one_of
from tests.support import eventually


def test_one_of_two_bills_and_the_other_goes_on(tmp_path: Path) -> None:
    (program,) = examples("docs/ko.md").values()
    with Reader(tmp_path) as reader:
        reader.save("billing.py", program)
        processes = [reader.start(typed("docs/ko.md", "python billing.py")) for _ in range(2)]
        run_now = typed("docs/ko.md", "tenure jobs run")
        eventually(lambda: reader.start(run_now).process.wait(60) == 0, 60.0, "the job is registered")
        first = the_one_of(processes, "고객 1 청구")
        first.end()
        second = the_one_of([process for process in processes if process is not first], "청구")
        billed = re.findall(r"고객 (\d+)", first.printed() + second.printed())
        assert list(map(int, billed)) == list(range(1, len(billed) + 1))
