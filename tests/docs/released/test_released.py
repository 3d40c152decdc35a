"""The programs that the released commit's docs print run on today's package, or have an upgrade step.

That commit's own tests run them, because today's tests follow today's pages.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.released.checkout import check_broken, check_working, export
from tests.docs.released.programs import BROKEN, REPLACED_IN_TESTS, TESTS, Broken
from tests.support.project_files import read
from tests.support.released import RELEASED

# Each of the released tests has a timeout of its own.
pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("released")
    export(directory, REPLACED_IN_TESTS)
    return directory


@pytest.mark.parametrize("tests", TESTS)
def test_released_programs_work(checkout: Path, tests: str) -> None:
    check_working(checkout, tests, BROKEN)


def test_programs_that_are_broken_on_purpose_fail_and_have_an_upgrade_step(checkout: Path) -> None:
    for program in BROKEN:
        check_broken(checkout, program, read("CHANGELOG.md"))


def test_removed_name_is_noticed_until_its_program_is_listed_with_a_step(tmp_path: Path) -> None:
    export(tmp_path, REPLACED_IN_TESTS)
    test = "tests/docs/test_pages.py::test_example_output[electors-latch]"
    program = Broken("docs/electors.md", "latch", "Do without latches", (test,))
    changelog = f"\n### From {RELEASED[:8]}\n\n#### Do without latches\n"
    with pytest.raises(AssertionError, match="listed as broken, but does not fail"):
        check_broken(tmp_path, program, changelog)

    with (tmp_path / "tests/conftest.py").open("a") as conftest:
        conftest.write("import tenure\ntenure.LeaderLatch\ndel tenure.LeaderLatch, tenure._LOCATIONS['LeaderLatch']\n")
    with pytest.raises(AssertionError, match="has no attribute 'LeaderLatch'"):
        check_working(tmp_path, test, [])
    with pytest.raises(AssertionError, match="has no step"):
        check_broken(tmp_path, program, changelog.replace(RELEASED[:8], "another commit"))
    check_working(tmp_path, test, [program])
    check_broken(tmp_path, program, changelog)
