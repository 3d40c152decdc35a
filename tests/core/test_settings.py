"""``join``, ``connect``, the integrations and the commands read the same ``TENURE_*`` variables."""

from __future__ import annotations

import inspect
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import tenure
from tenure._settings.names import SETTINGS, log_misspellings
from tenure.cli.main import COMMANDS, actions_of, make_parser
from tenure.cluster import Tls
from tenure.integrations._environment import connect_as_configured
from tests.advice.support import Operator
from tests.cli.support_cli import tenure as command
from tests.support.nodes import free_ports

ADDRESS = "127.0.0.1:1"
STORE = "sqlite:///tenure.db"


@pytest.fixture(autouse=True)
def own_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    with mock.patch.dict(os.environ):
        yield


def export(**settings: object) -> None:
    os.environ.update({f"TENURE_{key.upper()}": str(value) for key, value in settings.items()})


def node_of(**arguments: Any) -> tuple[Any, ...]:
    """Return everything with which ``join`` would start its node."""
    with (
        mock.patch("tenure._connect_raft.open_shared", side_effect=InterruptedError) as start,
        pytest.raises(InterruptedError),
    ):
        tenure.join(**arguments)
    config, *others = start.call_args.args
    return replace(config, secrets=None), config.secrets.of_role("peer"), *others


def test_store_in_an_argument_ignores_the_secret_of_the_nodes_in_the_environment() -> None:
    Path("secret").write_text("5e" * 16)
    export(connect=ADDRESS, secret_file="secret")
    with tenure.connect(STORE) as coordinator:
        assert coordinator.promises.store == "sqlite"


@pytest.mark.quick
@pytest.mark.shows("P12")
def test_each_argument_of_join_comes_from_its_variable() -> None:
    same = {
        "listen": "0.0.0.0:7101", "discover": "shop:7101", "voters": 5, "replace_after": 7, "zone": "west",
        "cluster_id": "ab" * 16, "node_process": True, "data_dir": "node", "durability": "process", "node_id": "one",
        "insecure": True, "advertise": "one.shop:7101", "metrics": ADDRESS, "metrics_names": "a", "drain_timeout": 9,
        "election_timeout": 2.5,
    }  # fmt: skip
    others = {"secret": "5e" * 16, "tls": Tls("cert", "key", "ca")}
    untested = inspect.signature(tenure.join).parameters.keys() - {*same, *others}
    assert untested == {"peers", "single", "ephemeral", "ready_timeout"}
    expected = node_of(**same, **others)
    Path("secret").write_text("5e" * 16)
    export(**same, secret_file="secret", tls_cert="cert", tls_key="key", tls_ca="ca")
    assert node_of() == node_of(listen=same["listen"]) == expected


@pytest.mark.quick
@pytest.mark.shows("U9")
def test_election_timeout_has_one_range_and_defaults_to_a_second() -> None:
    export(listen=ADDRESS, single=1)
    assert node_of()[0].election_timeout_s == 1
    for seconds in (0.05, 60):
        export(election_timeout=seconds)
        assert node_of() == node_of(election_timeout=timedelta(seconds=seconds))
        assert node_of()[0].election_timeout_s == seconds
    for seconds in (0.049, 60.1):
        export(election_timeout=seconds)
        for given in ({}, {"election_timeout": seconds}):
            with pytest.raises(tenure.UsageError, match=r"0\.05 (to|and) 60 seconds"):
                node_of(**given)


@pytest.mark.quick
def test_argument_wins_over_its_own_variable() -> None:
    arguments = {"listen": ADDRESS, "peers": "127.0.0.1:2", "single": False, "voters": 3}
    expected = node_of(**arguments)
    export(listen="127.0.0.1:3", peers="127.0.0.1:4", single=1, voters="invalid")
    assert node_of(**arguments) == expected


@pytest.mark.quick
def test_join_accepts_a_connect_variable_that_names_its_own_group() -> None:
    expected = node_of(listen=ADDRESS, single=True)
    export(connect=ADDRESS)
    assert node_of(listen=ADDRESS, single=True) == expected


@pytest.mark.quick
@pytest.mark.shows("P12")
@pytest.mark.parametrize(
    ("variables", "start", "message"),
    [
        ({}, tenure.join, "TENURE_LISTEN is not set"),
        ({"discover": "shop:7101"}, lambda: tenure.join(ADDRESS, single=True), "single= and TENURE_DISCOVER"),
        ({"peers": "shop:7101"}, lambda: tenure.join(ADDRESS, discover=ADDRESS), "TENURE_PEERS and discover="),
        ({"connect": STORE}, lambda: tenure.join(ADDRESS, single=True), "TENURE_CONNECT and listen="),
        ({"connect": "shop:7101"}, lambda: tenure.join(ADDRESS, single=True), "TENURE_CONNECT and listen="),
        ({"discover": "shop:7101"}, lambda: tenure.connect(STORE), "and TENURE_DISCOVER are both set"),
        ({"discover": "shop:7101"}, lambda: tenure.connect(ADDRESS), "and TENURE_DISCOVER are both set"),
        ({"peers": "shop:7101"}, lambda: tenure.connect(ADDRESS), "and TENURE_PEERS are both set"),
        ({"listen": ADDRESS}, lambda: tenure.connect("local"), "and TENURE_LISTEN are both set"),
        ({"connect": STORE}, lambda: tenure.connect(discover=ADDRESS), "TENURE_CONNECT and discover="),
        ({"connect": "postgresql://db/shop"}, lambda: tenure.connect(STORE), "only this machine"),
        ({"connect": "redis://cache"}, lambda: connect_as_configured({"CONNECT": STORE}), "CONNECT is a SQLite file"),
        ({"namespace": "a"}, lambda: tenure.join(ADDRESS, single=True), "NAMESPACE only applies to stores"),
        ({"namespace": "a"}, lambda: tenure.connect(ADDRESS), "NAMESPACE only applies to stores"),
        ({"namespace": "a"}, lambda: tenure.connect(f"{STORE}?namespace=b"), "in only one place"),
    ],
)
def test_settings_must_select_one_backend(variables: dict[str, str], start: Callable[[], object], message: str) -> None:
    export(**variables)
    with pytest.raises(tenure.UsageError, match=message):
        start()


@pytest.mark.shows("Q10")
@pytest.mark.parametrize(
    ("variable", "target", "is_ignored"),
    [
        ("postgresql://user:hush@db/shop", "memory:", True),
        ("shop:7101", ADDRESS, True),
        ("shop:7101", STORE, True),
        ("sqlite:///other.db", STORE, True),
        (STORE, f"{STORE}?namespace=a", False),
        (f"shop:7101,{ADDRESS}", [ADDRESS], False),
    ],
)
def test_target_that_replaces_another_backend_is_logged(
    variable: str, target: object, is_ignored: bool, caplog: pytest.LogCaptureFixture
) -> None:
    export(connect=variable)
    tenure.connect(target, wait=False).close()
    assert ("TENURE_CONNECT is ignored" in caplog.text) == is_ignored
    assert "hush" not in caplog.text


@pytest.mark.shows("Q10")
@pytest.mark.parametrize("form", ["connect", "application"])
def test_relative_path_survives_a_change_of_directory(form: str, tmp_path: Path) -> None:
    first, second = tmp_path / "100% first?", tmp_path / "second"
    first.mkdir()
    second.mkdir()
    os.chdir(first)
    if form == "connect":
        coordinator = tenure.connect(STORE, wait=False)
    else:
        coordinator = pytest.importorskip("tenure.integrations.starlette").Tenure(STORE).coordinator
    os.chdir(second)
    with coordinator:
        coordinator.records.put("key", b"")
    assert list(tmp_path.rglob("*.db")) == [first / "tenure.db"]


@pytest.mark.shows("Q12")
def test_join_reads_the_timeout() -> None:
    export(timeout=17)
    with tenure.join(f"127.0.0.1:{free_ports(1)[0]}", single=True, ephemeral=True) as coordinator:
        assert coordinator._backend.timeout_s == 17


@pytest.mark.shows("P12")
def test_clients_find_the_node_of_their_variables_and_never_start_it(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    export(listen=address, single=1, ephemeral=1, node_id="named")
    with pytest.raises(tenure.Unavailable, match=r"call tenure\.join\(\)"):
        tenure.connect(timeout=0.05)
    with tenure.join(), tenure.connect(timeout=30) as client, tenure.Lock(client, "held"):
        assert "named" in command(["leases"], tmp_path, env={"TENURE_LISTEN": address}).stdout
    assert not (tmp_path / "tenure-data").exists()


@pytest.mark.shows("P13")
def test_every_kind_of_program_reads_the_namespace(tmp_path: Path) -> None:
    export(connect=STORE, namespace="staging")
    with tenure.connect(namespace="staging") as staging, tenure.Lock(staging, "mail"):
        for coordinator in (tenure.connect(), tenure.connect(STORE), connect_as_configured({})):
            with coordinator:
                assert coordinator.state("mail").status == "held"
        assert "mail" in command(["leases", "--connect", STORE], tmp_path, env={"TENURE_NAMESPACE": "staging"}).stdout
        with tenure.connect(namespace="default") as production:
            assert production.state("mail").status == "free"


@pytest.mark.quick
@pytest.mark.shows("P13")
@pytest.mark.parametrize(("name", "meant"), [("ZOEN", "ZONE"), ("DATADIR", "DATA_DIR"), ("SECRET", "SECRET_FILE")])
@pytest.mark.parametrize(
    "start", [lambda: tenure.connect("local").close(), lambda: node_of(listen=ADDRESS, single=True)]
)
def test_misspelled_variable_is_logged_without_its_value(
    start: Callable[[], object], name: str, meant: str, caplog: pytest.LogCaptureFixture
) -> None:
    export(**{name: "hush"})
    start()
    assert f"TENURE_{name} is ignored; did you mean TENURE_{meant}?" in caplog.text
    assert "hush" not in caplog.text


@pytest.mark.shows("P13")
def test_command_reports_a_misspelled_variable(tmp_path: Path) -> None:
    result = command(["leases", "--connect", "memory:"], tmp_path, env={"TENURE_NAMESPCE": "staging"})
    assert "did you mean TENURE_NAMESPACE?" in result.stderr


def test_other_variables_are_not_taken_for_misspellings(caplog: pytest.LogCaptureFixture) -> None:
    parsers = [make_parser(name, action, "tenure") for name in COMMANDS for action in actions_of(name).values()]
    names = [option.variable for parser in parsers for option in parser.options]
    of_kubernetes = ("PORT", "PORT_7101_TCP", "SERVICE_HOST", "SERVICE_PORT")
    own = ("NAME", "TOKEN", "SLOT", "FAST_PATH", "ADMIN_PASSWORD", "VIEWER_PASSWORD")
    names += [f"TENURE_{name}" for name in (*SETTINGS, *own, *of_kubernetes)]
    log_misspellings(dict.fromkeys(names, "1"))
    assert not caplog.text


def test_dashboard_reads_its_passwords_from_the_commands_variables() -> None:
    operator = Operator()
    operator.variables["TENURE_ADMIN_PASSWORD"] = "short"
    assert "16" in operator.run("web --connect memory:", None)


DJANGO = """
from django.conf import settings
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "shop"}},
    TENURE={"CONNECT": "sqlite:///tenure.db"},
)
from tenure.integrations.django._settings import project_settings
project_settings()
"""


@pytest.mark.shows("Q10")
def test_sqlite_file_in_the_settings_does_not_replace_the_database_of_django() -> None:
    pytest.importorskip("django")
    pytest.importorskip("psycopg")
    export(connect="database")
    done = subprocess.run([sys.executable, "-c", DJANGO], capture_output=True, text=True, timeout=120, check=False)
    assert "CONNECT is a SQLite file" in done.stderr
