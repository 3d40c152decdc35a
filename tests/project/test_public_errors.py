"""``tenure.errors`` has every public exception, under the name that tracebacks show."""

from __future__ import annotations

import inspect
import pickle
import subprocess
import sys
import traceback

import pytest

from tenure import errors
from tenure.jobs.model.class_names import class_name, find_class, find_member, member_name
from tests.project.public_api import public_modules

pytestmark = pytest.mark.quick

EXCEPTIONS = [getattr(errors, name) for name in errors.__all__ if name != "LossReason"]
# These names are in users' stored runs and pickles.
STORED_NAMES = {
    "tenure.jobs.model.errors": "Cancel NonRetryableError NotDone RunNotFound",
    "tenure.runtime.errors": "AuthenticationError CoordinationError FencedError Indeterminate LeaseLostError "
    "LockTimeout LossReason NotLeaderError ProtocolError Unavailable UsageError VersionConflictError",
}


def test_errors_has_the_exceptions_of_every_public_module() -> None:
    values = [getattr(module, name) for module in public_modules() for name in module.__all__]
    # isinstance() would evaluate lazy objects.
    classes = [value for value in values if issubclass(type(value), type)]
    assert {each for each in classes if issubclass(each, BaseException)} == set(EXCEPTIONS)


@pytest.mark.parametrize("kind", EXCEPTIONS)
def test_exception_has_its_public_name_in_tracebacks_pickles_and_editors(kind: type[Exception]) -> None:
    error = kind("it failed")
    assert traceback.format_exception(error) == [f"tenure.errors.{kind.__name__}: it failed\n"]
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (kind, "it failed", vars(error))
    assert inspect.getsource(kind).startswith(f"class {kind.__name__}(")


@pytest.mark.parametrize("module", STORED_NAMES)
def test_runs_store_the_names_that_every_release_can_find(module: str) -> None:
    for name in STORED_NAMES[module].split():
        assert class_name(getattr(errors, name)) == f"{module}:{name}"
        assert find_class(f"{module}:{name}") is getattr(errors, name)


def test_loss_reason_keeps_its_stored_name() -> None:
    stored = "tenure.runtime.errors:LossReason.REVOKED"
    assert member_name(errors.LossReason.REVOKED) == stored
    assert find_member(stored) is errors.LossReason.REVOKED


def test_only_jobs_load_the_parser_of_retry_after() -> None:
    program = """if True:
        import sys, tenure.errors
        print(*sorted(name for name in sys.modules if name.startswith(("tenure.", "email"))))
        import tenure.jobs
        print("email.utils" in sys.modules)
    """
    printed = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert printed.splitlines() == ["tenure.errors tenure.runtime tenure.runtime.lazy", "True"]
