"""The programs of docs/ko.md, the quick start in Korean, run as they stand.

Knows: what each prints. Must not know: how names are granted.
"""

from __future__ import annotations

from pathlib import Path

from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, the_one_of

PAGE = "docs/ko.md"


def test_every_program_is_run_here() -> None:
    assert set(examples(PAGE)) == {"first", "three"}


def test_one_process_writes_the_report(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        reader.save("first.py", examples(PAGE)["first"])
        the_one_of([reader.start("python first.py")], "완료: 월요일 보고서\n")


def test_one_of_three_checks_orders_and_another_takes_over(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        reader.save("orders.py", examples(PAGE)["three"])
        processes = [reader.start(line) for line in typed("docs/ko.md", "orders.py").splitlines()]
        leader = the_one_of(processes, "새 주문을 확인합니다")
        leader.end()
        the_one_of([process for process in processes if process is not leader], "새 주문을 확인합니다")
