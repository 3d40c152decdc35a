"""Finds the leaders, supervisors, schedules and locks that we print, and turns each into a program of its own.

The declaration runs as printed, with the imports and definitions that it uses. Like a reader, we replace only the
backend, the interval, the time zone and the call that does the work.
"""

from __future__ import annotations

import ast
import copy
import functools
import re
import textwrap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from tests.docs.markdown import blocks, examples
from tests.support.project_files import project_files, read

Function = ast.FunctionDef | ast.AsyncFunctionDef
KINDS = {
    "leader": r"([\w.]+\.)?(leader|supervisor|Supervisor|LeaderLatch)\([^)].*",
    "cron": r"([\w.]+\.)?(scheduled|job)\(.*\bcron=.*",
    "every": r"([\w.]+\.)?(scheduled|job)\(.*\bevery=.*",
    "lock": r"(tenure\.(aio\.)?)?(Lock|Limit)\([^)].*",
}
INTERVAL = re.compile(
    r"(\b(?:pause=|every=|stop\.wait\(|asyncio\.sleep\(|PERIOD = timedelta\(seconds=|INTERVAL = ))([\d.]+|PAUSE)"
)


@dataclass(frozen=True)
class Declaration:
    """A call such as ``tenure.leader(…)``, and the nodes that lead to it from its module."""

    kind: str
    call: ast.Call
    parents: tuple[ast.AST, ...]

    @property
    def decorated(self) -> Function | None:
        return self.parents[-1] if isinstance(self.parents[-1], Function) else None


@functools.cache
def declarations() -> dict[str, Declaration]:
    """Return all that is printed, as ``file:name``. The name is a decorated function's, or else the example's."""
    found = {}
    for file, example, text in _listings():
        for each in _search(ast.parse(text)):
            name = f"{file}:{each.decorated.name if each.decorated else example or each.kind}"
            while name in found:
                name += f"-{example}"
            found[name] = each
    return found


def _listings() -> Iterator[tuple[str, str, str]]:
    for file in sorted(project_files()):
        if file.endswith(".py") and file.startswith(("docs/examples/", "deploy/")):
            yield file, "", read(file)
        elif file.endswith(".md") and file.startswith(("README", "docs/")):
            names = {text: name for name, text in examples(file).items()}
            for block in blocks(file):
                if block.language == "python" and block.text not in read("deploy/embedded/app.py"):
                    yield file, names.get(block.text, ""), textwrap.dedent(block.text)


def _search(node: ast.AST, *parents: ast.AST) -> Iterator[Declaration]:
    if isinstance(node, ast.Call) and not isinstance(node.func, ast.Call):
        text = ast.unparse(node)
        yield from (Declaration(kind, node, parents) for kind, form in KINDS.items() if re.fullmatch(form, text))
    for child in ast.iter_child_nodes(node):
        yield from _search(child, *parents, node)


@dataclass(frozen=True)
class Program:
    """How to run a declaration.

    Attributes:
        name: a key of ``declarations()``.
        work: the function whose calls are the work.
        given: expressions that replace the page's definitions of these names. ``LEASE`` is the name of the lease that
            guards the work, unless that is the innermost one.
        request: for a lock in a web application, the expression that makes one request.
        replicas: one more than can work at a time.
        child: the job whose runs the declaration submits, and which does the work.
        problems: the kinds as which the health check may report that the work keeps raising.
        late_after: replaces that option of a job, which is retried for so long before it is reported.
    """

    name: str
    work: str
    given: Mapping[str, str] = field(default_factory=dict)
    request: str = ""
    replicas: int = 2
    child: str = ""
    problems: tuple[str, ...] = ("failing", "failed")
    late_after: int | None = None

    @property
    def kind(self) -> str:
        return declarations()[self.name].kind

    @property
    def has_interval(self) -> bool:
        text = ast.unparse(declarations()[self.name].parents[-1])
        return self.kind == "every" or "INTERVAL" in text or bool(INTERVAL.search(text))

    def source(self, interval_s: float) -> str:
        declaration = copy.deepcopy(declarations()[self.name])
        if self.kind in ("cron", "every"):
            keywords = [each for each in declaration.call.keywords if each.arg != "timezone"]
            declaration.call.keywords = [*keywords, ast.keyword("timezone", ast.Constant("Europe/Berlin"))]
        if self.late_after is not None:
            declaration.call.keywords.append(ast.keyword("late_after", ast.Constant(self.late_after)))
        _ReplaceWork(self.work).visit(declaration.parents[0])
        main = self._main(declaration)
        lines = [f"{name} = {value}" for name, value in self.given.items()]
        source = "\n".join([*lines, *_definitions(declaration, main, {"coordinator", *self.given}), main])
        return INTERVAL.sub(rf"\g<1>{interval_s}", source)

    def _main(self, declaration: Declaration) -> str:
        if self.request:
            return f"repeat(lambda: {self.request})"
        if self.kind == "lock":
            # The pages take these locks inside the block that opens the coordinator.
            block = next(each for each in declaration.parents if isinstance(each, ast.With | ast.AsyncWith))
            body = textwrap.indent("\n".join(map(ast.unparse, block.body)), "    ")
            if isinstance(block, ast.AsyncWith):
                return f"async def locked(coordinator=coordinator.aio):\n{body}\nrepeat(locked)"
            return f"def locked():\n{body}\nrepeat(locked)"
        owner = ast.unparse(declaration.call.func).partition(".")[0]
        service = declaration.decorated.name if declaration.decorated else ast.unparse(declaration.call)
        return f"serve([{service}, {self.child}], {owner}, coordinator)"


class _ReplaceWork(ast.NodeTransformer):
    """Replaces a function with ``WORK``, and lets that make its caller return."""

    def __init__(self, work: str) -> None:
        self._work = work
        self._is_async = False

    def visit(self, node: ast.AST) -> ast.AST:
        if isinstance(node, Function):
            self._is_async = isinstance(node, ast.AsyncFunctionDef)
            if not any(isinstance(each, Function) for each in node.body):
                handler = ast.ExceptHandler(ast.Name("Returned"), None, [ast.Return()])
                node.body = [ast.Try(node.body, [handler], [], [])]
        call = node.value if isinstance(node, ast.Await) else node
        if self._is_async and isinstance(call, ast.Call) and ast.unparse(call.func) == self._work:
            return ast.Await(ast.Call(ast.Name("ASYNC_WORK"), call.args, call.keywords))
        if isinstance(node, ast.Name | ast.Attribute) and ast.unparse(node) == self._work:
            return ast.Name("WORK")
        return self.generic_visit(node)


def _definitions(declaration: Declaration, main: str, given: set[str]) -> list[str]:
    """Return the statements around a declaration that ``main`` needs, in their printed order."""
    scopes = declaration.parents[:1] if declaration.kind == "lock" else declaration.parents
    visible = [each for scope in scopes for each in getattr(scope, "body", ())]
    needed: list[ast.AST] = [ast.parse(main)]
    for statement in needed:
        used = {each.id for each in ast.walk(statement) if isinstance(each, ast.Name)}
        needed += [each for each in visible if each not in needed and _defined_by(each, given) & used]
    return [ast.unparse(each) for each in visible if each in needed]


def _defined_by(statement: ast.stmt, given: set[str]) -> set[str]:
    match statement:
        case ast.Import(names) | ast.ImportFrom(names=names):
            return {(each.asname or each.name).partition(".")[0] for each in names} - given
        case ast.Assign([ast.Name(name)]) | ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
            return {name} - given
    return set()
