"""The settings of Django, Flask and FastAPI embed a Raft node, but only in processes that serve or work."""

from __future__ import annotations

import socket
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest

import tenure
from tenure._options import Parser
from tenure._settings.names import CLIENT
from tenure.cluster.client.link import leader_link
from tenure.cluster.replica import shared_node
from tenure.integrations._environment import check, connect_as_configured, embeds_node
from tests.cluster.support_metrics import probe
from tests.integrations.support import Servers
from tests.integrations.support_django import project
from tests.support import eventually
from tests.support.certificates import HOST, Authority
from tests.support.nodes import NodeGroup, free_ports

for module in ("django", "flask", "fastapi"):
    pytest.importorskip(module)

__all__ = ["project"]

WITHIN_S = 60.0
SECRET = "a secret that is long enough"
FLASK = """
import flask
from tenure.integrations.flask import Tenure
app = flask.Flask("site")
app.config["TENURE"] = {settings!r}
jobs = Tenure(app)
jobs.coordinator.promises  # opens a client before the node starts
jobs.start()
"""
FASTAPI = """
import fastapi
from tenure.integrations.starlette import Tenure
jobs = Tenure({settings!r})
app = fastapi.FastAPI(lifespan=jobs.lifespan)
app.add_route("/readyz", jobs.readyz)
"""


def files(project: Path, for_django: object, for_flask: object, for_fastapi: object) -> dict[str, str]:
    return {
        "settings.py": (project / "settings.py").read_text() + f"TENURE = {for_django!r}\n",
        "web.py": FLASK.format(settings=for_flask),
        "api.py": FASTAPI.format(settings=for_fastapi),
    }


def test_servers_form_a_group_and_hand_over_their_votes_on_sigterm(project: Path) -> None:
    *addresses, web_port, flask_port, api_port = [f"{HOST}:{port}" for port in free_ports(7)]
    http = int(api_port.partition(":")[2])
    django, flask, api, worker = addresses
    tls = Authority(project).issue("node", HOST)
    (project / "secret").write_text(SECRET)
    shared = {"SECRET_FILE": "secret", "TLS_CERT": str(tls.cert), "TLS_KEY": str(tls.key), "TLS_CA": str(tls.ca)}
    shared |= {"DISCOVER": ",".join(addresses[:3]), "REPLACE_AFTER": "600"}
    written = files(project, shared, {**shared, "LISTEN": flask, "NODE_PROCESS": True}, {**shared, "LISTEN": api})

    with (
        Servers(project, written, DJANGO_SETTINGS_MODULE="settings") as servers,
        tenure.connect(addresses, secret=SECRET, tls=tls, timeout=WITHIN_S, wait=False) as client,
    ):

        def replicas(*, voter: bool) -> set[str]:
            return {member.node_id for member in client.members.list() if member.voter == voter and member.connected}

        def is_only_spare(address: str) -> bool:
            return replicas(voter=False) == {address}

        def all_vote_but(address: str) -> bool:
            return replicas(voter=True) == set(addresses) - {address}

        lines = {
            api: f"uvicorn api:app --port {http}",
            django: f"TENURE_LISTEN={django} gunicorn wsgi --workers 2 --preload -b {web_port}",
            flask: f"gunicorn web:app -b {flask_port}",
        }
        # An address that does not respond may hide a group.
        with socket.create_server((HOST, int(django.partition(":")[2]))):
            running = {api: servers.start(lines[api])}
            eventually(
                lambda: probe(http, "/readyz") == 503,
                WITHIN_S,
                "the first replica serves, but is not ready",
            )
        running |= {address: servers.start(lines[address]) for address in (django, flask)}
        eventually(
            lambda: probe(http, "/readyz") == 200 and len(replicas(voter=True)) == 3,
            WITHIN_S,
            "the group has formed",
        )
        servers.start(f"TENURE_LISTEN={worker} python manage.py tenure work")
        spare = worker
        for address in (django, flask, api):
            eventually(partial(is_only_spare, spare), WITHIN_S, f"{spare} is a spare")
            running[address].terminate()
            running[address].wait(WITHIN_S)
            # A spare is listed before it can vote. Until then, a voter may stop first and be replaced afterward.
            # Only an orderly stop allows that: a voter that was killed would keep its vote for REPLACE_AFTER.
            eventually(partial(all_vote_but, address), WITHIN_S, f"the vote of {address} has moved")
            if address != api:
                servers.start(lines[spare := address])
        assert "managed, 3 voters" in servers.run("python manage.py tenure status")
        assert "Traceback" not in servers.log()


@pytest.mark.shows("N34")
def test_work_waits_quietly_for_a_new_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def warnings() -> list[str]:
        events = [each.msg.split()[0] for each in caplog.records if each.levelname != "INFO"]
        return [each for each in events if each.startswith(("job.", "supervisor.", "link."))]

    caplog.set_level("INFO", "tenure")
    monkeypatch.setattr(leader_link, "NO_LEADER_WARNING_S", 0.0)
    addresses = [f"{HOST}:{port}" for port in free_ports(3)]
    with (
        tenure.join(addresses[0], discover=addresses, data_dir=str(tmp_path), ready_timeout=0) as first,
        tenure.job(first, "orders")(lambda run: None),
        tenure.Supervisor(first, lambda: ["acme"], lambda key: None, name="tenants"),
    ):
        eventually(lambda: "job.retry" in caplog.text and "supervisor.retry" in caplog.text, WITHIN_S)
        assert warnings() == []
        monkeypatch.setattr(shared_node, "FORMING_S", 0.0)
        eventually(lambda: warnings() == ["link.no_leader"], WITHIN_S)


def test_short_lived_processes_are_clients(project: Path, tenure_group: NodeGroup) -> None:
    tenure_group.start()
    settings = {"LISTEN": f"{HOST}:{free_ports(1)[0]}", "PEERS": tenure_group.endpoints, "DATA_DIR": "node"}
    written = files(project, settings, settings, settings)
    with Servers(project, written, DJANGO_SETTINGS_MODULE="settings") as servers:
        assert "stock imported" in servers.run("python manage.py import_stock")
        assert "tenure.W001" not in servers.run("python manage.py check --deploy")
        assert "kind          static" in servers.run("flask --app web tenure status")
    assert not (project / "node").exists()


@pytest.mark.shows("P14")
def test_command_under_a_lock_reads_the_same_settings(project: Path, tenure_group: NodeGroup) -> None:
    tenure_group.start()
    settings = {"PEERS": tenure_group.endpoints, "TIMEOUT": "30"}
    with Servers(project, files(project, settings, settings, settings), DJANGO_SETTINGS_MODULE="settings") as servers:
        assert "stock imported" in servers.run("python manage.py tenure lock outer -- python manage.py import_stock")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"LISTEN": "127.0.0.1:7101"}, "has no peers"),
        ({"LISTEN": "0.0.0.0:7101", "DISCOVER": "shop:7101"}, "secret"),
        ({"LISTEN": "127.0.0.1:7101", "DISCOVER": "shop:7101", "VOTERS": 4}, "3 or 5 or 7"),
        ({"LISTEN": "127.0.0.1:7101", "SINGLE": True, "REPLACE_AFTER": timedelta(0)}, "between 1 and"),
        ({"LISTEN": "127.0.0.1:7101", "SINGLE": True, "ELECTION_TIMEOUT": 61}, "between 0.05 and 60"),
    ],
)
def test_invalid_node_settings_are_found_without_starting_a_node(settings: dict[str, object], message: str) -> None:
    with pytest.raises(tenure.UsageError, match=message):
        check(settings)


def test_discover_without_listen_is_a_client(tenure_group: NodeGroup) -> None:
    tenure_group.start()
    for discover in (tenure_group.endpoints, lambda: tenure_group.endpoints):
        assert not embeds_node({"DISCOVER": discover})
        with connect_as_configured({"DISCOVER": discover}) as coordinator:
            assert len(coordinator.members.list()) == 3


@pytest.mark.shows("M26")
@pytest.mark.parametrize("target", ["local", "sqlite:///tenure.db", "127.0.0.1:1"])
@pytest.mark.parametrize("key", ["LISTEN", "DISCOVER", "PEERS"])
def test_settings_that_name_two_backends_are_refused(target: str, key: str) -> None:
    for variables in ([], ["CONNECT"], [key], ["CONNECT", key]):
        settings = {"CONNECT": target, key: "127.0.0.1:2"}
        with pytest.MonkeyPatch.context() as patch:
            for name in variables:
                patch.setenv(f"TENURE_{name}", settings.pop(name))
            for use in (check, embeds_node, connect_as_configured):
                with pytest.raises(tenure.UsageError, match=f"CONNECT and .*{key} are both set"):
                    use(settings)


@pytest.mark.shows("M26")
@pytest.mark.parametrize("variable", ["TENURE_LISTEN", "TENURE_DISCOVER", "TENURE_PEERS"])
def test_clients_and_commands_refuse_two_backends(variable: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TENURE_CONNECT", "local")
    monkeypatch.setenv(variable, "127.0.0.1:2")
    parser = Parser()
    parser.add_options(CLIENT)
    with pytest.raises(tenure.UsageError, match="are both set"):
        tenure.connect()
    with pytest.raises(tenure.UsageError, match="are both set"):
        parser.finish(parser.parse_args([]))
    assert parser.finish(parser.parse_args(["--connect", "127.0.0.1:1"])).connect == ("127.0.0.1:1",)


@pytest.mark.shows("M26")
def test_local_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    check({"CONNECT": "local"})
    with connect_as_configured({"CONNECT": "local"}) as coordinator:
        assert coordinator.ready()
    assert caplog.text.count("coordinates only this process") == 1


@pytest.mark.shows("M26")
def test_client_of_two_groups_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TENURE_DISCOVER", "127.0.0.1:1")
    with pytest.raises(tenure.UsageError, match="PEERS and TENURE_DISCOVER are both set"):
        check({"PEERS": "127.0.0.1:2"})
