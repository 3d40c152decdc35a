"""What the records of a run hold, and what operators see of it. Nothing here does I/O."""

from __future__ import annotations

import json
from dataclasses import dataclass, field, fields
from datetime import datetime, timezone
from typing import Any, Final, Literal, TypeVar

from tenure.core.errors import UsageError

T = TypeVar("T")
Item = int | str
State = Literal["ready", "running", "waiting", "in_doubt", "failed", "done", "cancelled"]

# A release leaves records of a higher format alone.
FORMAT: Final = 1
RESULT_MAX_BYTES: Final = 4096
ERROR_MAX_CHARACTERS: Final = 300
FAILURES_MAX_BYTES: Final = 2048
STEPS_REMEMBERED: Final = 10
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), allow_nan=False)


@dataclass(frozen=True, slots=True)
class Doubt:
    """A call of a step that may or may not have happened.

    Attributes:
        step, key: the step's name, and the idempotency key that the call got.
        token: tells this call from other calls of the step. Give it to ``resolve``.
        node_id, sent: who made the call, and when.
        job, id: the run.
    """

    step: str
    key: str
    token: int
    node_id: str
    sent: datetime
    job: str
    id: str


@dataclass(frozen=True, slots=True)
class RunState:
    """One run of a job, as all processes see it.

    Attributes:
        version: only processes with this version of the job, or a higher one, work on the run.
        tries: how often it began since its last progress.
        after: the last item that its loop has passed.
        error: why its last try ended.
        doubt: the call that a person must decide about, if the state is ``"in_doubt"``.
        created: when it was submitted, or its loop was. None once it has ended.
    """

    job: str
    id: str
    state: State
    version: int
    tries: int
    after: Item | None
    error: str | None
    doubt: Doubt | None
    created: datetime | None = None


@dataclass
class Intent:
    """Written before a step calls out. Times are seconds since 1970."""

    token: int
    node_id: str
    sent: float


@dataclass
class Step:
    """One step of a run, or of its present item.

    Attributes:
        version: of the job that began the step.
        new_keys: how often a person has asked for another key.
        intents: the calls with an unknown outcome, oldest first.
        key_lasts: the shortest life of the key that any of these calls assumed.
        noticed: when a successor first found the newest of them.
        unfit: it is done, but its result could not be stored.
    """

    key: str
    version: int
    new_keys: int = 0
    intents: list[Intent] = field(default_factory=list)
    key_lasts: float = 0.0
    noticed: float | None = None
    done: bool = False
    result: Any = None
    unfit: bool = False

    def finish(self, verdict: Verdict) -> None:
        self.done, self.result, self.unfit, self.intents, self.noticed = True, verdict.result, verdict.unfit, [], None


@dataclass
class RunRecord:
    """A run that is not done. Anybody may create it; then only the holder of the run's lease writes it.

    Attributes:
        birth: random. It tells this run from an earlier one with the same id. An item that is set aside inherits it.
        due_ms: the time of a scheduled run.
        despite: for a run on request, the number of the pause that does not hold for it.
        wake: when a waiting run goes on, or a run in doubt looks again.
        parent: the id of the loop that has set this item aside.
        token_base: added to the tokens of its leases, so that they lie above its parent's on every backend.
        aside: an item that this loop has given up, and whose own run may not exist yet.
        misses: how many items in a row were set aside.
        began, node_id, token: when its first try began, and who made the last one.
        failures: for people, the newest tries that went wrong, oldest first. Each has its time, its process and its error.
        items: for people, how many items its loop has passed.
    """

    id: str
    birth: str
    created: float
    version: int
    args: list[Any] = field(default_factory=list)
    due_ms: int | None = None
    despite: int | None = None
    state: State = "ready"
    tries: int = 0
    wake: float | None = None
    error: str | None = None
    after: Item | None = None
    item: Item | None = None
    steps: dict[str, Step] = field(default_factory=dict)
    parent: str | None = None
    token_base: int = 0
    aside: RunRecord | None = None
    misses: int = 0
    began: float | None = None
    node_id: str | None = None
    token: int | None = None
    failures: list[list[Any]] | None = None
    items: int | None = None

    def __post_init__(self) -> None:
        # JSON gives mappings.
        self.steps = {name: _built(Step, step) for name, step in self.steps.items()}
        for step in self.steps.values():
            step.intents = [_built(Intent, intent) for intent in step.intents]
        self.aside = self.aside and _built(RunRecord, self.aside)

    def note_failure(self, now: float, error: str) -> None:
        """Remember a try that went wrong. The oldest ones make room."""
        failures = [*(self.failures or ()), [round(now, 3), self.node_id, error]]
        while len(_ENCODER.encode(failures)) > FAILURES_MAX_BYTES:
            del failures[0]
        self.failures = failures

    def open_step(self) -> tuple[str, Step] | None:
        """The step whose outcome is unknown. There is at most one: no other step begins meanwhile."""
        return next(((name, step) for name, step in self.steps.items() if step.intents), None)

    def doubt(self, job: str) -> Doubt | None:
        found = self.open_step()
        if found is None or self.state != "in_doubt":
            return None
        name, step = found
        newest = step.intents[-1]
        return Suspect(job, self.id, name, step.key, newest.token, newest.node_id, newest.sent).shown()

    def shown(self, job: str) -> RunState:
        created = datetime.fromtimestamp(self.created, timezone.utc)
        return RunState(
            job, self.id, self.state, self.version, self.tries, self.after, self.error, self.doubt(job), created
        )


@dataclass
class Verdict:
    """Whether one call happened. The first verdict on a call stands.

    A sender knows only about its own call. The verdict of a person or a look-up also holds for the step's earlier calls.
    """

    done: bool
    by: Literal["sender", "person", "lookup"]
    at: float
    result: Any = None
    unfit: bool = False
    new_key: bool = False


@dataclass
class Marker:
    """Says that a run has ended, so that its id does not run again. ``steps`` has the names of the first ones that it finished."""

    id: str
    birth: str
    at: float
    version: int
    state: State = "done"
    due_ms: int | None = None
    parent: str | None = None
    after: Item | None = None
    began: float | None = None
    node_id: str | None = None
    token: int | None = None
    failures: list[list[Any]] | None = None
    items: int | None = None
    steps: list[str] | None = None

    @classmethod
    def of(cls, run: RunRecord, state: State, now: float) -> Marker:
        steps = [name for name, step in run.steps.items() if step.done][:STEPS_REMEMBERED]
        history = (run.began, run.node_id, run.token, run.failures, run.items, steps or None)
        return cls(run.id, run.birth, now, run.version, state, run.due_ms, run.parent, run.after, *history)

    def ends(self, run: RunRecord) -> bool:
        """Whether ``run`` must not go on. An item of a new loop is not ended by the same item of an earlier one."""
        return run.parent is None or self.birth == run.birth

    def shown(self, job: str) -> RunState:
        return RunState(job, self.id, self.state, self.version, 0, self.after, None, None)


@dataclass
class Suspect:
    """A call that may have happened besides another one of the same step."""

    job: str
    id: str
    step: str
    key: str
    token: int
    node_id: str
    sent: float
    listed: float = 0.0

    def shown(self) -> Doubt:
        return Doubt(
            self.step,
            self.key,
            self.token,
            self.node_id,
            datetime.fromtimestamp(self.sent, timezone.utc),
            self.job,
            self.id,
        )


@dataclass
class Swept:
    """When a process last began to delete a job's old records."""

    at: float


def encode(value: object) -> bytes:
    """The bytes of a record that holds one of this module's classes."""
    return json.dumps({"format": FORMAT, **_given(value)}, separators=(",", ":"), default=_given).encode()


def _given(value: object) -> dict[str, Any]:
    return {name: found for name, found in vars(value).items() if found is not None}


def decode(kind: type[T], key: str, data: bytes) -> T:
    """Raises UsageError for what this release cannot read. Unknown fields are left out."""
    try:
        found = json.loads(data)
        if found["format"] <= FORMAT:
            value: T = _built(kind, found)
            return value
    except (ValueError, TypeError, LookupError, AttributeError, RecursionError):
        raise UsageError(
            f"the record {key!r} was not written by a job", "delete it, and keep your own records outside job/"
        ) from None
    raise UsageError(f"the record {key!r} was written by a later release of tenure", "upgrade this process")


def _built(kind: Any, found: Any) -> Any:
    return (
        found
        if isinstance(found, kind)
        else kind(**{each.name: found[each.name] for each in fields(kind) if each.name in found})
    )


def as_json(value: object, what: str, max_bytes: int) -> Any:
    """Return ``value`` as a later try would read it. Raises UsageError if it is not JSON, or too large."""
    try:
        text = _ENCODER.encode(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise UsageError(
            f"{what} cannot be written as JSON: {error}", "use text, finite numbers, lists and mappings"
        ) from None
    if len(text) > max_bytes:
        raise UsageError(
            f"{what} has {len(text)} bytes as JSON",
            f"keep it within {max_bytes} bytes: store an id instead of the data",
        )
    return json.loads(text)


def version_of(value: object, name: str = "version") -> int:
    if type(value) is not int or not 1 <= value < 1 << 53:
        raise UsageError(f"{name}={value!r} is no version of a job", "give a whole number from 1 on")
    return value
