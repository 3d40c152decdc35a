"""Tests for ``tenure recover`` on local files.

They cover its output, its errors and the resulting directories, and check that no node starts with empty state after an
interrupted recovery.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import re
import shutil
from pathlib import Path

import pytest

import tenure
import tenure.cluster
from tenure.cli.main import run
from tenure.cluster._table import LeaseTable
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.files import BEFORE_RECOVERY_SUFFIX, RealDisk, check_renamable, refuse_interrupted_recovery
from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.batches import batch_of
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.raft.formats import encode_member_list, encode_snapshot
from tenure.cluster.recovery import directories
from tenure.cluster.recovery.backup import NewGroupState
from tenure.cluster.storage import open_storage
from tenure.cluster.storage.meta import PersistentState
from tenure.cluster.storage.offline import StoppedNodeData
from tenure.cluster.storage.snapshots import slices
from tenure.runtime.errors import CoordinationError, UsageError
from tests.cli.support_backup import GROUP, MEMBERS
from tests.cli.support_cli import is_one_line
from tests.support.nodes import free_ports


def write_survivor(env: RealEnv, directory: Path) -> None:
    """Write the data directory of a surviving node, with two batches in its log that may not be committed."""
    storage = open_storage(env, str(directory), "process")
    storage.meta.save(term=3, joined=True, formed=dict.fromkeys(MEMBERS, b"i" * 16))
    journal = storage.journal
    journal.add(b"\0", 1, 0)
    journal.add(batch_of(pack([8]), 3, 0), 2, 3)
    journal.add(encode_member_list((*MEMBERS, "127.0.0.1:7104")), 3, 3)
    journal.add(batch_of(pack([1, b"a" * 16, b"job", 8_000, 1, 0, 0, b"host:1", b""]), 3, 20), 4, 3)
    storage.close()


@pytest.mark.quick
def test_recover_is_dry_run_without_yes(
    tmp_path: Path, env: RealEnv, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    directory = tmp_path / "data"
    write_survivor(env, directory)
    before = {path.name: path.read_bytes() for path in directory.iterdir()}
    call = ["recover", "--listen", MEMBERS[0], "--single", "--data-dir", "data"]
    assert run(call, prog="tenure") == 0
    output = capsys.readouterr().out
    assert "up to index 4 of term 3" in output
    assert f"in a group of {', '.join(MEMBERS)}, 127.0.0.1:7104" in output, (
        "the members come from the latest list in the log"
    )
    assert "may be lost" in output
    assert "nothing was changed; run the command again with --yes" in output
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == before
    assert run([*call, "--yes", "--json"], prog="tenure") == 0
    summary = json.loads(capsys.readouterr().out)
    assert (summary["done"], summary["wait"], summary["members"]) == (True, 8.0, [MEMBERS[0]])
    kept = tmp_path / "data.before-recover"
    assert {path.name: path.read_bytes() for path in kept.iterdir()} == before
    storage = open_storage(env, str(directory), "process")
    assert (storage.snapshots.index, storage.meta.term, list(storage.meta.formed)) == (4, 3, [MEMBERS[0]])
    storage.close()
    assert run([*call, "--yes"], prog="tenure") == 2
    assert "from an earlier recover" in capsys.readouterr().err


@pytest.mark.shows("I9")
def test_log_that_conflicts_with_snapshot_is_not_recovered(
    tmp_path: Path, env: RealEnv, capsys: pytest.CaptureFixture[str]
) -> None:
    """The disk has a snapshot from a later term, and still has conflicting log entries from a deposed leader."""
    directory = tmp_path / "data"
    write_survivor(env, directory)
    storage = open_storage(env, str(directory), "process")
    storage.meta.save(term=5)
    storage.close()
    disk = RealDisk(str(directory))
    for _ in slices(disk, (2, 5, encode_snapshot(2, 5, MEMBERS, LeaseTable().snapshot()))):
        pass
    disk.close()
    call = ["recover", "--listen", MEMBERS[0], "--single", "--data-dir", str(directory), "--json"]
    assert run(call, prog="tenure") == 0
    result = json.loads(capsys.readouterr().out)
    assert result["found"] == {"index": 2, "last_term": 5, "surely_committed": 2, "members": list(MEMBERS)}
    assert result["wait"] < 8.0, "a lease from a discarded entry must not extend the wait"


@pytest.mark.quick
def test_recover_with_peers_saves_state_for_other_nodes(
    tmp_path: Path, env: RealEnv, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    write_survivor(env, tmp_path / "data")
    call = ["recover", *GROUP, "--data-dir", "data", "--yes", "--json"]
    assert run(call, prog="tenure") == 2
    assert "--save is required" in capsys.readouterr().err
    assert run([*call, "--save", "for-others"], prog="tenure") == 0
    first = json.loads(capsys.readouterr().out)
    other = ["--listen", MEMBERS[1], "--peers", ",".join(MEMBERS), "--data-dir", "second", "--json"]
    assert run(["snapshot", "restore", "for-others", *other], prog="tenure") == 0
    second = json.loads(capsys.readouterr().out)
    assert (first["cluster_id"], first["index"], first["term"]) == (
        second["cluster_id"],
        second["index"],
        second["term"],
    )


@pytest.mark.quick
@pytest.mark.parametrize("longest", [(), ("--longest-lease", "700.25")])
def test_suggested_restore_command_gives_same_cluster_id(
    longest: tuple[str, ...],
    tmp_path: Path,
    env: RealEnv,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    write_survivor(env, tmp_path / "data")
    assert run(["recover", *GROUP, "--data-dir", "data", "--save", "for-others", *longest, "--yes"], prog="tenure") == 0
    output = capsys.readouterr().out
    (restore,) = re.findall(r"^next .* run 'tenure (.*?)'", output, re.MULTILINE)
    assert run([*restore.replace("ADDRESS", MEMBERS[1]).split(), "--data-dir", "second"], prog="tenure") == 0
    of_one, of_another = (
        re.findall(r"^cluster id +(\w+)", text, re.MULTILINE) for text in (output, capsys.readouterr().out)
    )
    assert of_one == of_another


def test_recover_does_not_touch_a_directory_in_use(
    tmp_path: Path, env: RealEnv, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "data"
    write_survivor(env, directory)
    other = RealDisk(str(directory))
    call = ["recover", "--listen", MEMBERS[0], "--single", "--data-dir", str(directory), "--yes"]
    assert run(call, prog="tenure") == 2
    assert "in use by another node" in capsys.readouterr().err
    other.close()


@pytest.mark.shows("I9")
def test_node_cannot_start_during_recover(tmp_path: Path, env: RealEnv, monkeypatch: pytest.MonkeyPatch) -> None:
    """Anything that such a node wrote would be missing from the recovered directory."""
    directory = tmp_path / "data"
    write_survivor(env, directory)
    begin = directories.write_directory

    def begin_slowly(env: Env, path: str, beginning: NewGroupState) -> None:
        begin(env, path, beginning)
        with pytest.raises(UsageError, match="in use by another node"):
            open_storage(env, str(directory), "process")

    monkeypatch.setattr(directories, "write_directory", begin_slowly)
    assert recover(directory) == 0
    assert sorted(os.listdir(tmp_path)) == ["data", "data.before-recover"]
    assert snapshot_of(env, directory) == 4


def test_an_interrupted_recover_is_explained(tmp_path: Path, env: RealEnv, capsys: pytest.CaptureFixture[str]) -> None:
    directory = tmp_path / "data"
    write_survivor(env, directory)
    directory.rename(tmp_path / "data.before-recover")
    call = ["recover", "--listen", MEMBERS[0], "--single", "--data-dir", str(directory), "--yes"]
    assert run(call, prog="tenure") == 1
    output = capsys.readouterr().err
    assert is_one_line(output)
    assert "was interrupted" in output


@pytest.mark.parametrize("given", ["data", "data/", "./elsewhere/../data//", "link", "link/"])
def test_recover_accepts_any_spelling_of_directory_path(
    given: str, tmp_path: Path, env: RealEnv, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "data")
    write_survivor(env, tmp_path / "data")
    assert run(["recover", *GROUP, "--data-dir", given, "--save", "for-others", "--yes", "--json"], prog="tenure") == 0
    assert json.loads(capsys.readouterr().out)["data_dir"] == str(tmp_path / "data")
    assert sorted(os.listdir()) == ["data", "data.before-recover", "elsewhere", "for-others", "link"]
    storage = open_storage(env, given, "process")
    assert (storage.snapshots.index, list(storage.meta.formed)) == (4, list(MEMBERS))
    storage.close()


def test_unmovable_directory_is_rejected_before_any_change(
    tmp_path: Path, env: RealEnv, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    directory = tmp_path / "data"
    write_survivor(env, directory)
    before = sorted(tmp_path.rglob("*"))

    def busy(old: str, new: str) -> None:
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))

    monkeypatch.setattr("tenure.cluster.platform.files.os.rename", busy)
    call = ["recover", *GROUP, "--data-dir", "data", "--save", "for-others"]
    assert run(call, prog="tenure") == 0, "the report must work even if the directory cannot be renamed"
    capsys.readouterr()
    assert run([*call, "--yes"], prog="tenure") == 2
    output = capsys.readouterr().err
    assert is_one_line(output)
    assert f"{str(directory)!r} cannot be replaced: it is a mount point" in output
    assert sorted(tmp_path.rglob("*")) == before


def test_real_mount_point_is_detected_as_unmovable() -> None:
    with pytest.raises(UsageError, match="'/dev' cannot be replaced: "):
        check_renamable("/dev")


def interrupt_recovery(env: RealEnv, directory: Path, empty: bool) -> None:
    """Simulate a crash between the two renames of ``recover``.

    With ``empty``, also recreate the data directory, as a service manager might before it starts the node.
    """
    write_survivor(env, directory)
    directory.rename(f"{directory}.before-recover")
    Path(f"{directory}.recovered").mkdir()
    if empty:
        directory.mkdir()


def is_untouched(directory: Path) -> bool:
    return not directory.exists() or not os.listdir(directory)


@pytest.mark.parametrize(("end", "empty"), [("", False), ("/", False), ("", True)])
@pytest.mark.shows("I8")
def test_node_refuses_to_start_after_interrupted_recover(
    end: str, empty: bool, tmp_path: Path, env: RealEnv, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "data"
    interrupt_recovery(env, directory, empty)
    # This address cannot be bound, so a node that wrongly continued would exit instead of hanging the test.
    call = ["node", "--listen", "192.0.2.1:7101", "--insecure", "--single", "--data-dir", f"{directory}{end}"]
    assert run(call, prog="tenure") == 1
    output = capsys.readouterr().err
    assert is_one_line(output)
    assert "was interrupted" in output
    assert run(["recover", "--listen", MEMBERS[0], "--single", "--data-dir", f"{directory}{end}"], prog="tenure") == 1
    assert "was interrupted" in capsys.readouterr().err
    assert is_untouched(directory)


@pytest.mark.parametrize(("end", "empty"), [("", False), ("/", False), ("", True)])
@pytest.mark.shows("I8")
def test_join_and_restore_refuse_after_interrupted_recover(
    end: str, empty: bool, saved: Path, tmp_path: Path, env: RealEnv, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "data"
    interrupt_recovery(env, directory, empty)
    (port,) = free_ports(1)
    with pytest.raises(CoordinationError, match="was interrupted"):
        tenure.join(f"127.0.0.1:{port}", single=True, data_dir=f"{directory}{end}")
    assert run(["snapshot", "restore", str(saved), *GROUP, "--data-dir", f"{directory}{end}"], prog="tenure") == 1
    assert "was interrupted" in capsys.readouterr().err
    assert is_untouched(directory)


def recover(directory: Path) -> int:
    return run(["recover", "--listen", MEMBERS[0], "--single", "--data-dir", str(directory), "--yes"], prog="tenure")


def snapshot_of(env: RealEnv, directory: Path) -> int:
    """Open the data directory as a starting node would, and return the index of its snapshot."""
    storage = open_storage(env, str(directory), "process")
    index = storage.snapshots.index
    storage.close()
    return index


@pytest.mark.shows("I8")
def test_node_refuses_recovered_directory_nested_in_empty_one(tmp_path: Path, env: RealEnv) -> None:
    """``mv data.recovered data`` nests the directory if ``data`` has been recreated in the meantime."""
    directory = tmp_path / "data"
    write_survivor(env, directory)
    assert recover(directory) == 0
    directory.rename(tmp_path / "data.recovered")
    directory.mkdir()
    with pytest.raises(CoordinationError, match="was interrupted") as refused:
        snapshot_of(env, directory)
    assert (
        refused.value.hint
        == f"move '{directory}' away if it exists, then rename '{directory}.recovered' to '{directory}'"
    )
    shutil.move(tmp_path / "data.recovered", directory)
    with pytest.raises(CoordinationError, match="was interrupted"):
        snapshot_of(env, directory)
    assert recover(directory) == 1
    assert os.listdir(directory) == ["data.recovered"]


def test_deliberately_wiped_node_starts_once_old_directory_is_moved(tmp_path: Path, env: RealEnv) -> None:
    directory = tmp_path / "data"
    write_survivor(env, directory)
    assert recover(directory) == 0
    shutil.rmtree(directory)
    with pytest.raises(CoordinationError) as refused:
        snapshot_of(env, directory)
    assert f"if you deleted the data on purpose, move '{directory}.before-recover' away" in refused.value.hint
    (tmp_path / "data.before-recover").rename(tmp_path / "old")
    assert snapshot_of(env, directory) == 0


@pytest.mark.shows("I8")
def test_node_starting_between_renames_refuses_to_start(
    tmp_path: Path, env: RealEnv, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The node checks for an interrupted recovery before the first rename, and creates ``data`` before the second."""
    directory = tmp_path / "data"
    write_survivor(env, directory)
    rename = os.rename

    def rename_meanwhile(old: str, new: str) -> None:
        if new != f"{directory}{BEFORE_RECOVERY_SUFFIX}":
            rename(old, new)
            return

        def intercept(path: str) -> None:
            monkeypatch.setattr(
                "tenure.cluster.platform.files.refuse_interrupted_recovery", refuse_interrupted_recovery
            )
            refuse_interrupted_recovery(path)
            rename(old, new)

        monkeypatch.setattr("tenure.cluster.platform.files.refuse_interrupted_recovery", intercept)
        with pytest.raises(CoordinationError, match="was interrupted"):
            snapshot_of(env, directory)

    monkeypatch.setattr("tenure.cluster.platform.files.os.rename", rename_meanwhile)
    assert recover(directory) == 1
    assert "was interrupted" in capsys.readouterr().err
    with pytest.raises(CoordinationError, match="was interrupted"):
        snapshot_of(env, directory)
    shutil.rmtree(directory)
    (tmp_path / "data.recovered").rename(directory)
    assert snapshot_of(env, directory) == 4


@pytest.mark.shows("I8")
def test_node_does_not_run_on_directory_that_recover_moved_away(
    tmp_path: Path, env: RealEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node opens the directory before ``recover`` starts, and locks it after ``recover`` has finished.

    That lock belongs to the old directory, so it would not stop a second node from using the new one.
    """
    directory = tmp_path / "data"
    write_survivor(env, directory)
    flock = fcntl.flock

    def flock_late(fd: int, how: int) -> None:
        monkeypatch.setattr(fcntl, "flock", flock)
        assert recover(directory) == 0
        flock(fd, how)

    monkeypatch.setattr(fcntl, "flock", flock_late)
    with pytest.raises(UsageError, match="in use by another node"):
        snapshot_of(env, directory)
    assert snapshot_of(env, directory) == 4


def test_log_of_a_newer_release_is_not_recovered(env: RealEnv) -> None:
    """Skipping its entries could lose a lease that is still held."""
    newer = bytes([FORMAT_LEVEL + 1]) + batch_of(pack([8]), 3, 0)[1:]
    data = StoppedNodeData(PersistentState(term=3), [(newer, 2, 3)], None)
    with pytest.raises(CoordinationError, match=f"has entries of format level {FORMAT_LEVEL + 1}"):
        directories.survivor_of(env, data, "data", MEMBERS[0])
