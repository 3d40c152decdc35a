"""Tests for ``tenure snapshot`` on local files: its output, its errors, and that an error changes nothing."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path

import pytest

from tenure.cli.main import run
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.files import RealDisk
from tenure.cluster.protocol.batches import batch_of
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.recovery import restores
from tenure.cluster.recovery.backup import decode, encode, load, new_group_state
from tenure.cluster.storage import open_storage
from tenure.core.limits import LEASE_MAX_MS
from tests.cli.support_backup import GROUP, MEMBERS, backup, state_with_a_lease
from tests.cli.support_cli import is_one_line

pytestmark = pytest.mark.quick


def test_inspect_prints_backup_summary(saved: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["snapshot", "inspect", str(saved), "--json"], prog="tenure") == 0
    output = json.loads(capsys.readouterr().out)
    expected = {
        "index": 12, "term": 3, "members": list(MEMBERS), "leases": 1, "sessions": 0, "records": 0,
        "longest_lease": 6.0, "size": saved.stat().st_size,
        "cluster_id": (b"c" * 16).hex(), "next_token": (1_700_000_000 << 21) + 1,
        "node_id": MEMBERS[1], "made_at": 1_700_000_000,
    }  # fmt: skip
    assert {key: output[key] for key in expected} == expected
    assert run(["snapshot", "inspect", str(saved)], prog="tenure") == 0
    text = capsys.readouterr().out
    assert "2023-11-14 22:13:20 UTC by 127.0.0.1:7102" in text
    assert "up to index 12, term 3" in text
    assert "records       0, 0 bytes" in text


def changed(at: int) -> bytes:
    data = bytearray(encode(backup()))
    data[at] ^= 1
    return bytes(data)


BACKUP_SIZE = len(encode(backup()))


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "the file is empty"),
        (b"TEN", "truncated"),
        (b"something else entirely, and long enough", "does not start with a backup header"),
        (changed(8), "has backup format 0, but this release reads format 1"),
        (changed(60), "checksum does not match"),
        (changed(BACKUP_SIZE - 1), "checksum does not match"),
        (encode(backup())[:-1], f"has {BACKUP_SIZE - 1} bytes, expected {BACKUP_SIZE}"),
        (encode(backup()) + b"\0", f"has {BACKUP_SIZE + 1} bytes, expected {BACKUP_SIZE}"),
        (encode(backup(b"no state")), "state cannot be loaded"),
        (encode(replace(backup(), made_ms=float("inf"))), "its header cannot be read"),  # type: ignore[arg-type]
        (encode(replace(backup(), backup_id=3 << 30)), "its header cannot be read"),  # type: ignore[arg-type]
        (encode(replace(backup(), index=(1 << 53) + 1)), "its header cannot be read"),
        (encode(replace(backup(), term=-1)), "its header cannot be read"),
        (encode(replace(backup(), node_id="\x1b[2J")), "its header cannot be read"),
        (encode(replace(backup(), members=("a:1\nb:1",))), "its header cannot be read"),
        (None, "No such file"),
    ],
)
def test_invalid_file_gives_one_line_error(
    tmp_path: Path, data: bytes | None, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "bad"
    if data is not None:
        path.write_bytes(data)
    for call in (["inspect", str(path)], ["restore", str(path), *GROUP, "--data-dir", str(tmp_path / "made")]):
        assert run(["snapshot", *call], prog="tenure") in (1, 2)
        output = capsys.readouterr()
        assert is_one_line(output.err), output.err
        assert message in output.err
        assert str(path) in output.err
    assert not (tmp_path / "made").exists()


def test_corruption_and_truncation_are_detected_at_every_offset() -> None:
    data = encode(backup())
    for at in range(len(data)):
        corrupted = bytearray(data)
        corrupted[at] ^= 0x10
        for bad in (bytes(corrupted), data[:at]):
            with pytest.raises(Exception, match=r"x.file (is|has)"):
                decode(bad, "x.file")


def test_restore_creates_usable_data_directory(
    saved: Path, tmp_path: Path, env: RealEnv, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["snapshot", "restore", str(saved), *GROUP, "--json"], prog="tenure") == 0
    output = json.loads(capsys.readouterr().out)
    assert (output["wait"], output["members"], output["index"]) == (6.0, list(MEMBERS), 12)
    directory = tmp_path / "tenure-data" / MEMBERS[0]
    assert output["data_dir"] == str(directory.relative_to(tmp_path))
    assert directory.stat().st_mode & 0o777 == 0o700
    storage = open_storage(env, str(directory), "fsync")
    assert storage.meta.cluster_id.hex() == output["cluster_id"] != (b"c" * 16).hex()
    assert not storage.meta.joined
    storage.close()


def test_new_cluster_id_is_derived_from_state_and_members() -> None:
    """Nodes that are restored separately from the same backup accept each other and reject any other group."""
    first = new_group_state(backup(), MEMBERS)
    assert new_group_state(backup(), tuple(reversed(MEMBERS))) == first
    others = [
        new_group_state(backup(state_with_a_lease(7_000)), MEMBERS),
        new_group_state(backup(), MEMBERS[:2]),
        new_group_state(backup(), MEMBERS, 9_000),
    ]
    assert len({first.cluster_id, *(other.cluster_id for other in others)}) == 4
    assert [first.wait_ms, *(other.wait_ms for other in others)] == [6_000, 7_000, 6_000, 9_000]
    assert new_group_state(backup(), MEMBERS, LEASE_MAX_MS).wait_ms == LEASE_MAX_MS


USAGE_ERRORS = [
    (["snapshot"], "needs an action"),
    (["snapshot", "keep"], "save, inspect, restore"),
    (["snapshot", "save", "file"], "TENURE_CONNECT"),
    (["snapshot", "inspect"], "FILE"),
    (["snapshot", "restore", "backup"], "--listen"),
    (["snapshot", "restore", "backup", "--listen", MEMBERS[0]], "has no peers"),
    (["snapshot", "restore", "backup", *GROUP, "--single"], "cannot be used together"),
    (["snapshot", "restore", "backup", *GROUP, "--longest-lease", "-1"], "between 0 and 604800"),
    (["snapshot", "restore", "backup", *GROUP, "--longest-lease", "604801"], "between 0 and 604800"),
    (["recover", "--listen", MEMBERS[0], "--single", "--data-dir", "nowhere"], "tenure: data directory '/"),
    (["recover", "--single"], "--listen"),
]


@pytest.mark.parametrize(("arguments", "message"), USAGE_ERRORS)
def test_usage_error_prints_one_line_and_exits_2(
    saved: Path, arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(arguments, prog="tenure") == 2
    output = capsys.readouterr().err
    assert is_one_line(output), output
    assert message in output


def test_help_lists_actions_and_each_has_an_example(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["snapshot", "--help"], prog="tenure") == 0
    listed = capsys.readouterr().out
    assert all(action in listed for action in ("save", "inspect", "restore"))
    for call in (["snapshot", "save"], ["snapshot", "inspect"], ["snapshot", "restore"], ["recover"]):
        with pytest.raises(SystemExit) as ended:
            run([*call, "--help"], prog="tenure")
        assert ended.value.code == 0
        assert "example" in capsys.readouterr().out


def test_restore_rejects_nonempty_or_locked_directory(
    saved: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    full = tmp_path / "full"
    full.mkdir()
    (full / "something").write_text("of value")
    call = ["snapshot", "restore", str(saved), *GROUP, "--data-dir"]
    assert run([*call, str(full)], prog="tenure") == 2
    assert "is not empty" in capsys.readouterr().err
    assert (full / "something").read_text() == "of value"
    other = RealDisk(str(tmp_path / "used"))
    assert run([*call, str(tmp_path / "used")], prog="tenure") == 2
    assert "in use by another node" in capsys.readouterr().err
    other.close()
    assert os.listdir(tmp_path / "used") == ["lock"]


def test_save_does_not_overwrite_without_force(saved: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = saved.read_bytes()
    assert run(["snapshot", "save", str(saved), "--connect", "127.0.0.1:1"], prog="tenure") == 2
    assert "--force" in capsys.readouterr().err
    assert run(["snapshot", "save", "new", "--connect", "127.0.0.1:1", "--timeout", "0.1"], prog="tenure") == 69
    assert saved.read_bytes() == before
    assert not Path("new").exists()


@pytest.mark.shows("M11")
def test_longest_lease_does_not_cut_short_a_lease_that_is_held() -> None:
    assert new_group_state(backup(), MEMBERS, longest_ms=1_000).wait_ms == 6_000


@pytest.mark.full
def test_second_restore_before_the_group_has_formed_keeps_the_start_of_the_loss() -> None:
    first = backup()
    restored = new_group_state(first, MEMBERS).state
    assert restores.last_write_ms(load(restored, "state")) == first.made_ms
    second = replace(first, made_ms=first.made_ms + 60_000, state=restored)
    (loss,) = restores.read(load(new_group_state(second, MEMBERS).state, "state")).losses
    assert loss.since == first.made_ms / 1000


@pytest.mark.full
@pytest.mark.parametrize("value", [b"\xff", b"7", b"[[[1, 2]], 0]", b"[[], Infinity]"])
def test_invalid_record_of_restores_does_not_prevent_a_restore(value: bytes) -> None:
    table = load(state_with_a_lease(), "state")
    table.apply(batch_of(pack([int(Op.RECORD_PUT), b"w" * 16, restores.KEY, value, b"", 0, None, None]), 1, 30))
    assert table.record(restores.KEY) is not None
    restored = new_group_state(backup(table.snapshot()), MEMBERS).state
    assert restores.read(load(restored, "state")).open
