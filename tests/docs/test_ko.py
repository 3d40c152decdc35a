"""Runs the examples in the Korean quick start."""

from __future__ import annotations

import re
from pathlib import Path

from tenure.cli.child_process import free_ports
from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, the_one_of
from tests.support import eventually


def test_election_examples_are_those_of_the_readme() -> None:
    for name in ("election", "production", "store"):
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
