"""The objects that every run uses stay small enough for CPython's compact layout, with its fast attribute access."""

from __future__ import annotations

import gc
from pathlib import Path

import tenure
from tenure.jobs import Run
from tenure.jobs.attempt.claim import Claim
from tenure.stores.runner import StoreLoop

SHARED_KEYS_MAX = 29
PACKAGES = ("tenure.core.", "tenure.jobs.", "tenure.runtime.", "tenure.stores.")


def test_objects_with_many_attributes_have_slots(tmp_path: Path) -> None:
    sizes: dict[type, int] = {}
    with tenure.connect(f"sqlite:///{tmp_path}/tenure.db") as coordinator:

        @tenure.job(coordinator, "job")
        def job(run: Run) -> None:
            for each in gc.get_objects():
                if str(type(each).__module__).startswith(PACKAGES) and not isinstance(each, type):
                    sizes[type(each)] = len(getattr(each, "__dict__", ()))

        assert job.run("one").state == "done"
    assert {Claim, StoreLoop} <= sizes.keys()
    assert {kind.__name__: size for kind, size in sizes.items() if size > SHARED_KEYS_MAX} == {}
