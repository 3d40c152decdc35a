"""A replica's data directory."""

from __future__ import annotations

import errno
import os

import pytest

from tenure.cluster.config import NodeConfig
from tenure.cluster.replica.directory import DataDirectory
from tenure.runtime.address import Address
from tenure.runtime.errors import CoordinationError
from tests.cluster.storage.support import new_storage


@pytest.mark.parametrize(
    ("number", "advice"), [(errno.ENOSPC, "disk space"), (errno.EROFS, "Mount"), (errno.EIO, "Check the disk")]
)
def test_failed_save_gives_advice_for_its_cause(number: int, advice: str) -> None:
    drive, env, storage = new_storage()
    directory = DataDirectory(env.port, NodeConfig(listen=Address("127.0.0.1", 7101)))
    directory.storage = storage
    drive.faults = {drive.calls + 1: OSError(number, os.strerror(number))}
    with pytest.raises(CoordinationError, match="disk I/O failed") as caught:
        directory.save(voters=3)
    assert advice in caught.value.hint
