"""Invalid input produces a one-line error on stderr, never a traceback (scenarios E13 and B6).

The exit status is 2 for a usage error, 69 if the backend is unreachable, and 1 otherwise.
"""

from __future__ import annotations

import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tenure.cli.main import run
from tests.cli.support_cli import is_one_line, tenure
from tests.support import eventually
from tests.support.nodes import NodeGroup, NodeProcess, free_ports

UNREACHABLE = ("--connect", "127.0.0.1:1")

REFUSAL = "the two sides belong to different clusters"

# Each entry is a command line and a substring that its error message must contain.
USAGE_ERRORS: list[tuple[list[str], str]] = [
    (["lokc"], "did you mean 'lock'"),
    (["status"], "TENURE_CONNECT"),
    (["status", *UNREACHABLE, "--jsno"], "--jsno"),
    (["status", *UNREACHABLE, "surplus"], "surplus"),
    (["status", "--connect"], "--connect"),
    (["status", "--connect", ""], "at least one address"),
    (["status", "--connect", "localhost"], "has no port"),
    (["status", "--connect", "127.0.0.1:http"], "port"),
    (["status", "--connect", "127.0.0.1:70000"], "65535"),
    (["status", "--connect", "::1:7101"], "brackets"),
    (["status", "--connect", "[::1]"], "port"),
    (["status", "--connect", "unix:"], "path"),
    (["status", *UNREACHABLE, "--timeout", "0"], "seconds"),
    (["status", *UNREACHABLE, "--log-format", "xml"], "text or json"),
    (["status", *UNREACHABLE, "--secret-file", "/no/such/file"], "/no/such/file"),
    (["leases", *UNREACHABLE, "--watch", "--after", "-1"], "after"),
    (["leases", *UNREACHABLE, "--after", "7"], "--watch"),
    (["leases", *UNREACHABLE, "--prefix", "/"], "prefix"),
    (["lock"], "NAME"),
    (["lock", "name", *UNREACHABLE], "after --"),
    (["lock", "name", *UNREACHABLE, "./backup.sh", "--full"], "after --"),
    (["lock", "name", *UNREACHABLE, "--unheard-of"], "--unheard-of"),
    (["lock", "x", *UNREACHABLE, "--wait", "2592001", "--", "true"], "2592000"),
    (["lock", "x", *UNREACHABLE, "--lease-time", "0.09", "--", "true"], "0.1"),
    (["status", "--connect", "a:1;b:2"], "separate the addresses with commas"),
    (["status", "--connect", "a:1 b:2"], "separate the addresses with commas"),
    (["node", "--listen", "a:1,b:2", "--single"], "looks like more than one address"),
    (["status", *UNREACHABLE, "--tls-cert", "c.pem"], "missing --tls-key and --tls-ca"),
    (["status", *UNREACHABLE, "--tls-cert", "/no/c.pem", "--tls-key", "k", "--tls-ca", "a"], "/no/c.pem"),
    (["node", "--listen", "127.0.0.1:1", "--single", "--tls-ca", "a.pem"], "missing --tls-cert and --tls-key"),
    (
        ["node", "--listen", "127.0.0.1:1", "--single", "--tls-cert", "/no/c", "--tls-key", "k", "--tls-ca", "a"],
        "/no/c",
    ),
    (["lock", "name", *UNREACHABLE, "--"], "after --"),
    (["lock", "bad name", *UNREACHABLE, "--", "true"], "A-Z a-z 0-9"),
    (["lock", "", *UNREACHABLE, "--", "true"], "1 to 255"),
    (["lock", "x" * 256, *UNREACHABLE, "--", "true"], "1 to 255"),
    (["lock", "x", *UNREACHABLE, "--lease-time", "0", "--", "true"], "seconds"),
    (["lock", "x", *UNREACHABLE, "--lease-time", "-5", "--", "true"], "seconds"),
    (["lock", "x", *UNREACHABLE, "--lease-time", "nan", "--", "true"], "finite"),
    (["lock", "x", *UNREACHABLE, "--lease-time", "1e12", "--", "true"], "604800"),
    (["lock", "x", *UNREACHABLE, "--lease-time", "1h30m", "--", "true"], "number of seconds"),
    (["lock", "x", *UNREACHABLE, "--wait", "inf", "--", "true"], "finite"),
    (["lock", "x", *UNREACHABLE, "--max-leaders", "0", "--", "true"], "between 1 and"),
    (["lock", "x", *UNREACHABLE, "--max-leaders", "two", "--", "true"], "must be an integer"),
    (["node"], "--listen"),
    (["node", "--peers", "203.0.113.1:7101,unix:/node"], "none of the peers"),
    (["node", "--peers", "a:7101,b:7101", "--advertise", "a:7101"], "--advertise needs --listen"),
    (["node", "--listen", "127.0.0.1:0"], "peers"),
    (["node", "--listen", "7101", "--single"], "has no port"),
    (["node", "--listen", "127.0.0.1:7101", "--peers", "nonsense"], "nonsense"),
    (["node", "--listen", "127.0.0.1:7101", "--peers", "127.0.0.1:7101"], "peers"),
    (["node", "--listen", "127.0.0.1:7101", "--single", "--peers", "127.0.0.1:7102"], "cannot be used together"),
    (["node", "--listen", "127.0.0.1:7101", "--single", "--durability", "sometimes"], "fsync or process"),
    (["node", "--listen", "127.0.0.1:7101", "--single", "--ephemeral", "--data-dir", "d"], "cannot be used together"),
    (["node", "--listen", "127.0.0.1:7101", "--single", "--election-timeout", "0"], "seconds"),
    (["node", "--listen", "0.0.0.0:7101", "--advertise", "a:7101", "--single"], "secret"),
    (["demo", "--customers", "9"], "between 10 and"),
    (["demo", "--connect", "127.0.0.1:7101"], "several processes can share"),
    (["demo", "--", "true"], "--"),
    (["revoke", "x", *UNREACHABLE, "--slot", "-1"], "slot"),
    (["revoke", "/", *UNREACHABLE], "begin with a letter or digit"),
]


IDS = [" ".join(arguments)[:60] for arguments, _ in USAGE_ERRORS]


@pytest.fixture
def restore_process_state() -> Iterator[None]:
    """Restore the signal handlers afterward, because the command runs in the test process."""
    # An earlier test may have left tenure's SIGTERM handler installed, and the CLI would remove it.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signals = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    yield
    found = {number: signal.getsignal(number) for number in signals}
    for number, handler in signals.items():
        signal.signal(number, handler)
    assert found == signals, "a finished command must restore the signal handlers"


@pytest.mark.quick
@pytest.mark.usefixtures("restore_process_state")
@pytest.mark.parametrize(("arguments", "word"), USAGE_ERRORS, ids=IDS)
def test_usage_error_prints_one_line_and_exits_2(
    arguments: list[str],
    word: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    status = run(arguments, prog="tenure")
    out, err = capsys.readouterr()
    assert status == 2, (out, err)
    assert is_one_line(err), err
    assert word in err
    assert out == ""
    assert not list(tmp_path.iterdir()), "no files may be created"


@pytest.mark.parametrize(("arguments", "word"), [USAGE_ERRORS[1], USAGE_ERRORS[20], USAGE_ERRORS[31]])
def test_usage_error_in_subprocess(arguments: list[str], word: str, tmp_path: Path) -> None:
    result = tenure(arguments, tmp_path)
    assert result.returncode == 2, (result.returncode, result.stdout, result.stderr)
    assert is_one_line(result.stderr), result.stderr
    assert word in result.stderr
    assert result.stdout == ""


def test_error_names_invalid_environment_variable(tmp_path: Path) -> None:
    result = tenure(["leases"], tmp_path, env={"TENURE_CONNECT": "127.0.0.1:1", "TENURE_WATCH": "maybe"})
    assert result.returncode == 2
    assert is_one_line(result.stderr)
    assert "TENURE_WATCH" in result.stderr


def test_no_arguments_shows_help(tmp_path: Path) -> None:
    result = tenure([], tmp_path)
    assert result.returncode == 2
    assert "commands:" in result.stdout


@pytest.mark.parametrize("command", ["status", "leases"])
def test_unreachable_backend_exits_69(command: str, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    result = tenure([command, "--connect", f"127.0.0.1:{port}", "--timeout", "0.5"], tmp_path)
    assert result.returncode == 69
    assert is_one_line(result.stderr), result.stderr
    assert str(port) in result.stderr


def test_unresolvable_host_is_reported(tmp_path: Path) -> None:
    result = tenure(["status", "--connect", "no-such-host.invalid:7101", "--timeout", "0.5"], tmp_path)
    assert result.returncode == 69
    assert is_one_line(result.stderr)
    assert "no-such-host.invalid" in result.stderr


def test_port_in_use_is_reported(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        result = tenure(["node", "--listen", address, "--single", "--log-level", "error"], tmp_path)
    assert result.returncode in (1, 2)
    assert is_one_line(result.stderr), result.stderr
    assert address in result.stderr


@pytest.mark.parametrize("where", ["file", "file/below"])
def test_unusable_data_directory_is_reported(where: str, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("not a directory")
    (port,) = free_ports(1)
    result = tenure(
        ["node", "--listen", f"127.0.0.1:{port}", "--single", "--data-dir", where, "--log-level", "error"], tmp_path
    )
    assert result.returncode in (1, 2)
    assert is_one_line(result.stderr), result.stderr
    assert where in result.stderr


def test_data_directory_in_use_is_reported(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, size=1) as group:
        (port,) = free_ports(1)
        directory = str(group.nodes[0].data_dir)
        result = tenure(
            ["node", "--listen", f"127.0.0.1:{port}", "--single", "--data-dir", directory, "--log-level", "error"],
            tmp_path,
        )
    assert result.returncode in (1, 2)
    assert is_one_line(result.stderr), result.stderr
    assert directory in result.stderr


@pytest.mark.parametrize("pattern", ["meta", "journal-*"])
def test_damaged_file_is_reported_with_its_path(pattern: str, tmp_path: Path) -> None:
    """See ``tests/cluster/test_damaged_journal.py`` for a damaged journal in a Raft group that keeps running."""
    with NodeGroup(tmp_path, size=1) as group:
        node = group.nodes[0]
        node.stop()
    (file,) = node.data_dir.glob(pattern)
    file.write_bytes(b"\xff" * file.stat().st_size)
    result = tenure([*node.command(), "--log-level", "error"], tmp_path)
    assert result.returncode == 1
    assert is_one_line(result.stderr), result.stderr
    assert f"{file} is damaged at offset 0: " in result.stderr


@pytest.mark.shows("E4")
def test_peer_from_another_cluster_is_rejected_on_both_sides(tmp_path: Path) -> None:
    """A node restarts at a member's address, but with a data directory from another cluster."""
    (tmp_path / "one").mkdir()
    (tmp_path / "two").mkdir()
    with NodeGroup(tmp_path / "one") as group:
        for node in group.nodes:
            node.stop()
        other = NodeGroup(tmp_path / "two")
        other.nodes = [NodeProcess(node.address, node.peers, tmp_path / "two", node.options) for node in group.nodes]
        foreign, *rest = other.nodes

        def knows_its_cluster() -> bool:
            # Check the node id, because until this node follows a Raft leader, the status can come from another node.
            seen = foreign.status()
            return seen is not None and seen.node_id == foreign.address and bool(seen.cluster_id)

        with other:
            eventually(knows_its_cluster, 30.0, "a member of the other cluster knows its id")
        for address in (node.address for node in rest):
            group.node(address).start()
        group.wait_ready()
        foreign.start()
        try:
            leader = group.leader()
            for node in (leader, foreign):
                eventually(lambda node=node: REFUSAL in node.log(), 20.0, f"{node.address} logs the refusal")  # type: ignore[misc]
        finally:
            foreign.kill()
        assert "Traceback" not in foreign.log()
        group.wait_ready()
