"""A path is not accepted as a secret, and a secret that is passed as a path is not shown."""

from __future__ import annotations

import base64
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from tenure.cluster.net.secrets import Secrets, read_secrets
from tenure.cluster.net.tls import Credentials
from tenure.runtime.errors import UsageError
from tenure.web.access import checked_password
from tests.support.certificates import HOST, Authority

pytestmark = pytest.mark.shows("S9")

PATHS = [
    "/run/secrets/shop.secret",
    "/run/secrets/tenure",
    "/run/x",
    "~/Secrets/Shop",
    "the-new-shop.secrets",
    "/run/secrets/TenureSecret",
    "/etc/Tenure/ClusterKey",
]


@pytest.mark.parametrize("path", PATHS)
def test_path_is_refused_in_every_form(path: str) -> None:
    for given in (path, path.encode(), ["s" * 32, path], {"client": path}, f"client: {path}\n", Path(path)):
        with pytest.raises(UsageError, match="path") as caught:
            Secrets.of(given)
        assert "TENURE_SECRET_FILE" in caught.value.hint
    with pytest.raises(UsageError, match="admin_password looks like the path"):
        checked_password(path, "admin_password")


@pytest.mark.shows("T10")
@pytest.mark.parametrize(
    "variable",
    [
        "${TENURE_SECRET}",
        "${TENURE_SECRET:-}",
        "$SHOP_TENURE_SECRET",
        "$(SHOP_TENURE_SECRET)",
        "$(cat shop.secret)",
        "{{ .Values.secret }}",
    ],
)
def test_variable_that_was_not_expanded_is_refused(variable: str) -> None:
    for given in (variable, {"client": variable}, f"client: {variable}\n"):
        with pytest.raises(UsageError, match="variable that was not expanded"):
            Secrets.of(given)
    with pytest.raises(UsageError, match="admin_password looks like a variable"):
        checked_password(variable, "admin_password")


def test_name_of_an_existing_file_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert Secrets.of("secret_of_the_shop")
    Path("secret_of_the_shop").touch()
    with pytest.raises(UsageError, match="looks like the path"):
        Secrets.of("secret_of_the_shop")


@pytest.mark.parametrize("encode", [base64.b16encode, base64.b64encode, base64.urlsafe_b64encode, base64.b85encode])
def test_generated_secret_is_accepted_and_never_shown_as_a_path(encode: Callable[[bytes], bytes]) -> None:
    for seed in range(500):
        secret = encode(random.Random(seed).randbytes(24)).decode()
        assert Secrets.of({"client": secret})
        with pytest.raises(UsageError, match="looks like the secret itself") as caught:
            read_secrets(secret)
        assert secret not in str(caught.value)


@pytest.mark.parametrize("path", PATHS)
def test_missing_secret_file_is_named(path: str) -> None:
    with pytest.raises(UsageError, match="No such file") as caught:
        read_secrets(path)
    assert path in str(caught.value)


@pytest.mark.parametrize("encode", [bytes, base64.b64encode])
def test_private_key_in_place_of_its_path_is_not_shown(encode: Callable[[bytes], bytes], tmp_path: Path) -> None:
    files = Authority(tmp_path).issue("node", HOST)
    key = encode(Path(files.key).read_bytes()).decode()
    with pytest.raises(UsageError, match="contents of a PEM file") as caught:
        Credentials(replace(files, key=key))
    assert key[60:80] not in str(caught.value)
