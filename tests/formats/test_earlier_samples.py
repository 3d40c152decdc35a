"""The samples of every earlier release stay for good, and this release agrees with them or converts them."""

from __future__ import annotations

import contextlib
import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tenure.cluster.config import NodeConfig
from tenure.cluster.replica import node_process
from tenure.cluster.replica.replica_files import NOTE_BYTES, REPLICA, ProcessRole, ReplicaFiles
from tenure.core.values import Record
from tenure.electors.reports import records as reports
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError
from tests.formats import shared_samples
from tests.formats.shared_samples import report_of
from tests.support.project_files import ROOT
from tests.support.released import EARLIER_FORMATS, RELEASED, has_revision

pytestmark = [pytest.mark.quick, pytest.mark.shows("S8")]

each_commit = pytest.mark.parametrize("commit", [each[:8] for each in EARLIER_FORMATS])

# Only the names of these samples have changed.
RELABELED = {"digest of a survey": "digest of a poll", "report's heading": "report's header"}
# The samples that begin like this differ from today's. The tests below and test_election_reports.py convert them.
CONVERTED = (
    "election report",
    "keys of election reports",
    "report's entry: obstacle",
    "report's entry: pace",
    "report's entry: terms.starting",
    "requests to step down",
    "request to step down: (required)",
    "request to step down: aside_s",
    "setting of a node's process election_m",
    "setting of a node's process heartbeat_s",
)


def earlier_samples(commit: str) -> Any:
    return json.loads((ROOT / f"tests/formats/earlier/shared-{commit[:8]}.json").read_text())


def committed(commit: str, name: str) -> Any:
    if not has_revision(commit):
        pytest.skip(f"this checkout does not have the commit {commit[:8]}")
    return json.loads(subprocess.check_output(["git", "show", f"{commit}:tests/formats/{name}"], cwd=ROOT))


@each_commit
def test_earlier_samples_are_those_of_their_commit(commit: str) -> None:
    assert earlier_samples(commit) == committed(commit, "shared.json")


@pytest.mark.parametrize("name", ["level-1.json", "shared.json", "jobs.json", "stores.json"])
def test_no_sample_of_the_release_has_been_changed_or_removed(name: str) -> None:
    then, now = committed(RELEASED, name), json.loads((ROOT / "tests/formats" / name).read_text())
    if name in ("jobs.json", "stores.json"):
        now = {kind: texts[: len(then.get(kind, ()))] for kind, texts in now.items()}
    assert {each: now.get(each) for each in then} == then


@each_commit
def test_every_earlier_sample_is_unchanged_or_converted(commit: str) -> None:
    then = {}
    for name, value in earlier_samples(commit).items():
        label, colon, rest = name.partition(":")
        if not name.startswith(CONVERTED):
            then[RELABELED.get(label, label) + colon + rest] = value
    now = shared_samples.stored()
    assert {name: now.get(name) for name in then} == then


@each_commit
@pytest.mark.shows("V1")
def test_earlier_report_and_request_to_step_down_are_read(commit: str) -> None:
    then = earlier_samples(commit)
    report = report_of(*then["election report"])
    assert list(report.entries(report.header.at)) == [shared_samples.ENTRY]
    request = Record(then["requests to step down"].encode(), 1, None)
    assert reports.step_downs_in(request) == [shared_samples.STEP_DOWN]


def config_in(directory: Path, **changes: Any) -> NodeConfig:
    return NodeConfig(Address.parse("127.0.0.1:7101"), single=True, data_dir=str(directory), **changes)


def published_settings(directory: Path) -> Any:
    return json.loads((directory / REPLICA).read_bytes())["settings"]


@each_commit
@pytest.mark.shows("V3")
def test_earlier_process_finds_its_settings_in_a_replica_of_this_release(commit: str, tmp_path: Path) -> None:
    prefix = "replica's setting "
    needed = {name.removeprefix(prefix) for name in earlier_samples(commit) if name.startswith(prefix)}
    with contextlib.closing(ReplicaFiles(config_in(tmp_path), 1.5, ProcessRole.WORKER)):
        settings = published_settings(tmp_path)
    assert needed <= settings.keys()
    assert settings["election"] == earlier_samples(commit)[f"{prefix}election"]


@pytest.mark.shows("V3")
def test_process_joins_a_replica_whose_release_has_other_settings_and_keeps_them(tmp_path: Path) -> None:
    with contextlib.closing(ReplicaFiles(config_in(tmp_path), 1.5, ProcessRole.WORKER)):
        note = json.loads((tmp_path / REPLICA).read_bytes())
        del note["settings"]["election_timeout"]
        note["settings"]["election"] = "a preset"
        (tmp_path / REPLICA).write_text(json.dumps(note).ljust(NOTE_BYTES))
        with contextlib.closing(ReplicaFiles(config_in(tmp_path), 2.5, ProcessRole.WORKER)) as joined:
            joined.publish(ready=True)
            assert published_settings(tmp_path)["election"] == "a preset"
            with pytest.raises(UsageError, match="different settings: election_timeout"):
                ReplicaFiles(config_in(tmp_path, election_timeout_s=2.0), 3.5, ProcessRole.WORKER)


@pytest.mark.shows("V3")
def test_node_process_starts_with_the_settings_of_an_earlier_parent(tmp_path: Path) -> None:
    config = config_in(tmp_path, durability="process")
    sent = node_process._encode_config(config) | {"election_min_s": 0.3, "election_max_s": 0.6, "heartbeat_s": 0.075}
    del sent["election_timeout_s"]
    received = node_process._decode_config(json.loads(json.dumps(sent)), list)
    assert node_process._encode_config(received) == node_process._encode_config(config)
