"""When root restores or recovers a data directory, it works with the ids of the user who runs the node."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tenure.cli.main import run
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.storage import open_storage
from tests.cli.support_backup import GROUP, MEMBERS
from tests.support.unprivileged import NOBODY

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="this needs root"),
    pytest.mark.shows("T19"),
]

STRANGER = 54321
MANAGED = ("--listen", MEMBERS[0], "--discover", "shop:7101")


@pytest.fixture
def lib() -> Iterator[Path]:
    """A directory like /var/lib, with the service's directory ``shop``. Only root can enter ``tmp_path``."""
    with tempfile.TemporaryDirectory() as name:
        os.chmod(name, 0o755)
        make(Path(name, "shop"), NOBODY)
        yield Path(name)


def make(directory: Path, uid: int) -> Path:
    directory.mkdir(0o755)
    os.chown(directory, uid, uid)
    return directory


def give(directory: Path, uid: int) -> None:
    for path in (directory, *directory.rglob("*")):
        os.chown(path, uid, uid)


def plant(link: Path, target: Path) -> None:
    link.unlink(missing_ok=True)
    link.symlink_to(target)
    os.lchown(link, NOBODY, NOBODY)


def owners(directory: Path) -> set[int]:
    return {path.lstat().st_uid for path in (directory, *directory.rglob("*"))}


def restore(saved: Path, directory: Path, group: tuple[str, ...] = GROUP) -> int:
    before = (os.geteuid(), os.getegid(), os.getgroups())
    status = run(["snapshot", "restore", str(saved), *group, "--data-dir", str(directory)], prog="tenure")
    assert (os.geteuid(), os.getegid(), os.getgroups()) == before
    return status


def survivor(env: RealEnv, saved: Path, directory: Path, uid: int = NOBODY) -> Path:
    """Put the data of a member into a new directory."""
    assert restore(saved, saved.with_name("survivor")) == 0
    storage = open_storage(env, str(saved.with_name("survivor")), durability="fsync")
    storage.meta.save(joined=True)
    storage.close()
    saved.with_name("survivor").rename(directory)
    give(directory, uid)
    return directory


def recover(directory: Path, *options: str) -> int:
    return run(["recover", *GROUP, "--data-dir", str(directory), *options], prog="tenure")


@pytest.mark.parametrize("group", [GROUP, MANAGED])
@pytest.mark.parametrize("path", ["shop", "shop/tenure", "shop/nodes/first", "link/tenure"])
def test_a_restore_of_roots_backup_belongs_to_the_service(
    lib: Path, saved: Path, path: str, group: tuple[str, ...]
) -> None:
    saved.chmod(0o600)
    (lib / "link").symlink_to("shop")
    assert restore(saved, lib / path, group) == 0
    assert (lib / path / "meta").exists()
    assert owners(lib / "shop") == {NOBODY}


def test_the_nearest_owner_counts_even_without_an_account(lib: Path, saved: Path) -> None:
    assert restore(saved, make(lib / "shop/other", STRANGER) / "tenure") == 0
    assert owners(lib / "shop/other") == {STRANGER}


def test_a_state_directory_that_does_not_exist_yet_is_left_for_systemd_to_hand_over(lib: Path, saved: Path) -> None:
    assert restore(saved, lib / "new/tenure") == 0
    assert owners(lib / "new") == {0}


def test_a_directory_that_the_service_cannot_use_is_refused(
    lib: Path, saved: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert restore(saved, make(lib / "shop/tenure", 0)) == 2
    assert "Permission denied for the user nobody" in capsys.readouterr().err


@pytest.mark.parametrize("victim", [0, STRANGER])
@pytest.mark.parametrize("path", ["shop/link", "shop/link/tenure"])
def test_a_restore_does_not_follow_a_planted_link(lib: Path, saved: Path, victim: int, path: str) -> None:
    plant(lib / "shop/link", make(lib / "victim", victim))
    assert restore(saved, lib / path) == 2
    assert not list((lib / "victim").iterdir())


@pytest.mark.parametrize("path", ["shop/tenure", "in-a-directory-of-root"])
def test_a_recovered_directory_keeps_its_owner(env: RealEnv, lib: Path, saved: Path, path: str) -> None:
    directory = survivor(env, saved, lib / path)
    (directory / "lock").unlink()
    assert recover(directory, "--save", "for-the-others", "--yes") == 0
    assert owners(directory) == owners(lib / f"{path}.before-recover") == {NOBODY}
    assert Path("for-the-others").stat().st_uid == 0


def test_a_node_that_runs_as_root_is_recovered_as_root(env: RealEnv, lib: Path, saved: Path) -> None:
    directory = survivor(env, saved, lib / "shop/tenure", 0)
    assert recover(directory, "--save", "for-the-others", "--yes") == 0
    assert owners(directory) == {0}


def test_a_recovery_does_not_follow_a_link_to_another_node(env: RealEnv, lib: Path, saved: Path) -> None:
    plant(lib / "shop/tenure", survivor(env, saved, lib / "victim", 0))
    assert recover(lib / "shop/tenure", "--save", "for-the-others", "--yes") == 2
    assert sorted(path.name for path in lib.iterdir()) == ["shop", "victim"]


def test_a_recovery_creates_nothing_through_a_planted_link(env: RealEnv, lib: Path, saved: Path) -> None:
    directory = survivor(env, saved, lib / "shop/tenure")
    plant(directory / "lock", lib / "nologin")
    assert recover(directory) == 2
    assert not (lib / "nologin").exists()


def test_a_recovery_does_not_open_roots_file_through_a_hard_link(env: RealEnv, lib: Path, saved: Path) -> None:
    directory = survivor(env, saved, lib / "shop/tenure")
    (directory / "meta").rename(lib / "private")
    os.chown(lib / "private", 0, 0)
    os.link(lib / "private", directory / "meta")
    assert recover(directory, "--save", "for-the-others", "--yes") == 2
    assert owners(lib / "private") == {0}
