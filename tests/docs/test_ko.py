"""Runs the examples in the Korean quick start."""

from __future__ import annotations

import re
from pathlib import Path

from tenure.cli.child_process import free_ports
from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, the_one_of
from tests.support import eventually


def test_second_worker_resumes_shipping(tmp_path: Path) -> None:
    program = examples("docs/ko.md")["shipping"]
    with Reader(tmp_path) as reader:
        reader.save("shipping.py", program)
        processes = [reader.start(typed("docs/ko.md", "python shipping.py")) for _ in range(2)]
        run_now = typed("docs/ko.md", "tenure jobs run")
        eventually(lambda: reader.start(run_now).process.wait(60) == 0, 60.0, "the job is registered")
        first = the_one_of(processes, "고객 1 배송")
        first.end()

        def shipped() -> list[int]:
            return sorted(map(int, re.findall(r"고객 (\d+)", "".join(each.printed() for each in processes))))

        eventually(lambda: len(shipped()) >= 20, 60.0, "the other process ships the rest")
        assert shipped() == list(range(1, 21))


def test_election_examples_are_those_of_the_readme() -> None:
    for name in ("election", "production"):
        korean, english = (
            re.sub(r'#.*|print\(".*?"', "", examples(page)[name]) for page in ("docs/ko.md", "README.md")
        )
        assert korean == english
    assert typed("docs/ko.md", "python -m cluster node") == typed("README.md", "python -m cluster node")


def test_commands_show_the_leader_and_make_it_step_down(tmp_path: Path) -> None:
    with Reader(tmp_path, free_ports(9)) as reader:
        reader.save("leader.py", examples("docs/ko.md")["election"])
        the_one_of([reader.start("exec python leader.py")], "leader.elected")
        standby = reader.start("exec python leader.py")
        export, elections, *others = typed("docs/ko.md", "tenure elections").splitlines()
        eventually(lambda: f":{standby.process.pid}" in reader.run(f"{export}\n{elections}"), 60.0, "it is listed")
        reader.run("\n".join([export, *others]))
        the_one_of([standby], "leader.elected")
