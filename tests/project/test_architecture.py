"""Project-wide rules: size limits, the direction of imports, and what must not be committed."""

from __future__ import annotations

import ast
import re

import pytest

from tests.support.project_files import (
    committed_files,
    cython_function_lengths,
    cython_imports,
    files,
    function_lengths,
    import_circles,
    imports,
    module_of,
    nodes,
    project_files,
    read,
    tree,
)

pytestmark = pytest.mark.quick

FILE_LINES_MAX = 600
FUNCTION_LINES_MAX = 70
PRODUCT = ("cluster", "src")
EVERYWHERE = ("cluster", "src", "ext", "tests", "bench", "setup.py")

# Restricted modules, and the files that may import them. A path that ends with "/" is a directory. All other code gets
# the time and the network from its ``Env``, so that the simulations can run it unchanged.
TESTING = "src/tenure/testing/"
ENV = "src/tenure/core/runtime/env.py"
PROVIDERS = "src/tenure/stores/providers/"
ALLOWED_IMPORTERS: dict[str, tuple[str, ...]] = {
    "pysyncobj": ("cluster/raft/pysyncobj_engine.py",),
    "msgpack": ("cluster/protocol/codec.py",),
    "time": (ENV, PROVIDERS, "src/tenure/cli/", TESTING),
    "secrets": (),
    "socket": (
        ENV,
        "cluster/platform/env.py",
        "cluster/platform/sockets.py",
        "src/tenure/core/runtime/processes.py",
        "src/tenure/cli/",
        TESTING,
    ),
    # A library must not install signal handlers in its host application. ``children.py`` only removes one, in a child.
    "signal": ("src/tenure/_serve.py", "src/tenure/jobs/children.py", "src/tenure/cli/", TESTING),
}
# The one exception to the import rule: ``Coordinator.jobs`` imports its class when it is first used.
LAZY_IMPORT = ("tenure.core.coordinator", "tenure.jobs.admin")
SHARED_CLASS_NAMES = {
    # The second is the asyncio form of the first.
    "Tenure": ["tenure.integrations.flask", "tenure.integrations.starlette"],
}
UNPICKLERS = frozenset({"pickle", "cPickle", "_pickle", "dill", "cloudpickle", "marshal", "shelve"})


def is_within(file: str, paths: tuple[str, ...]) -> bool:
    return any(file == path or (path.endswith("/") and file.startswith(path)) for path in paths)


def test_files_stay_within_the_line_limit() -> None:
    too_long = {
        name: length
        for name in files(*EVERYWHERE, suffixes=(".py", ".pyi", ".pyx", ".pxd", ".pxi"))
        if (length := read(name).count("\n")) > FILE_LINES_MAX
    }
    assert not too_long, f"over {FILE_LINES_MAX} lines: {too_long}"


def test_functions_stay_within_the_line_limit() -> None:
    lengths = [(name, *entry) for name in files(*EVERYWHERE) for entry in function_lengths(name)]
    lengths += [(name, *entry) for name in files("ext", suffixes=(".pyx",)) for entry in cython_function_lengths(name)]
    assert lengths
    too_long = [
        f"{name}:{line} {function}: {size}" for name, function, line, size in lengths if size > FUNCTION_LINES_MAX
    ]
    assert not too_long, f"over {FUNCTION_LINES_MAX} lines: {too_long}"


def may_import(importer: str, module: str) -> bool:
    """Return whether the layers in docs/architecture.md allow this import. Both names are relative to ``tenure``."""
    package, wanted = importer.partition(".")[0], module.partition(".")[0]
    if package == "core":
        return wanted == "core"
    if package in ("cluster", "stores"):
        return wanted in (package, "core") or (importer, module) == ("cluster.__main__", "cli.entry")
    return wanted != "cluster" or importer.startswith(("_connect", "cli.group.", "testing."))


def test_imports_follow_the_layers() -> None:
    upward = [
        f"{found.file}:{found.line} imports {found.module}"
        for name in files("cluster", "src/tenure")
        for found in imports(name)
        if found.module.partition(".")[0] == "tenure"
        and not may_import(module_of(name).partition(".")[2], found.module.partition(".")[2])
        and (module_of(name), found.module) != LAZY_IMPORT
    ]
    upward += [
        f"{name} imports {module}"
        for name in files("ext", suffixes=(".pyx", ".pxd", ".pxi"))
        for module, is_cimport in cython_imports(name)
        if module.split(".")[0] in ("tenure", "cluster") and not is_cimport
    ]
    assert not upward, upward


def test_web_and_integrations_do_not_import_cli() -> None:
    """The only exception is the lazy import with which ``manage.py tenure`` and ``flask tenure`` run a command."""
    found = [
        (module_of(name), each.module)
        for name in files("src/tenure/web", "src/tenure/integrations")
        for each in imports(name)
        if each.module.startswith("tenure.cli")
    ]
    assert set(found) == {("tenure.integrations._environment", "tenure.cli.main")}


def test_there_are_no_import_cycles() -> None:
    assert import_circles(files(*PRODUCT, suffixes=(".py", ".pyi")), LAZY_IMPORT) == []


def test_no_two_classes_share_a_name() -> None:
    modules: dict[str, list[str]] = {}
    for name in files(*PRODUCT):
        for node in tree(name).body:
            if isinstance(node, ast.ClassDef):
                modules.setdefault(node.name, []).append(module_of(name))
    assert {name: found for name, found in modules.items() if len(found) > 1} == SHARED_CLASS_NAMES


def test_only_the_state_machine_assigns_the_state_and_attempts_of_a_run() -> None:
    """This covers every module that can have a run's record, because it imports something from ``tenure.jobs``."""

    def assigns(node: ast.AST) -> bool:
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("replace", "dataclasses.replace"):
            return any(keyword.arg in guarded for keyword in node.keywords)
        stored = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node.attr in guarded
        return stored and ast.unparse(node) not in counters_of_a_worker

    guarded = ("state", "attempts", "attempt")
    counters_of_a_worker = ("self.attempts", "served.attempts")
    assigning = {
        name
        for name in files("src/tenure")
        if any(found.module.startswith("tenure.jobs") for found in imports(name)) and any(map(assigns, nodes(name)))
    }
    assert assigning == {"src/tenure/jobs/states.py"}


def test_only_job_storage_builds_job_keys() -> None:
    spelled = [
        f"{name}:{node.lineno} {node.value!r}"
        for name in files(*PRODUCT)
        if not name.startswith("src/tenure/jobs/storage/")
        for node in nodes(name)
        if isinstance(node, ast.Constant) and isinstance(node.value, (str, bytes))
        if re.match(r"b?['\"]job/", repr(node.value))
    ]
    assert not spelled, spelled


def test_library_does_not_import_test_code() -> None:
    wrong = [
        f"{found.file}:{found.line} imports {found.module}"
        for name in files(*PRODUCT)
        for found in imports(name)
        if found.module.split(".")[0] in ("tests", "bench", "pytest", "hypothesis")
        and not (name == "src/pytest_tenure.py" and found.module == "pytest")
    ]
    assert not wrong, wrong


def test_restricted_modules_are_imported_only_where_allowed() -> None:
    violations = [
        f"{found.file}:{found.line} imports {found.module}"
        for name in files(*PRODUCT)
        for found in imports(name)
        if (paths := ALLOWED_IMPORTERS.get(found.module.split(".")[0])) is not None
        and not is_within(name, paths)
        and not found.for_types
    ]
    assert not violations, f"use the Env instead, or extend ALLOWED_IMPORTERS: {violations}"


def test_random_numbers_come_from_the_env() -> None:
    """Code may accept a ``random.Random``, but must not create one or use the global generator."""
    drawn = [
        f"{name}:{node.lineno} {ast.unparse(node.func)}"
        for name in files(*PRODUCT)
        if name != ENV
        for node in nodes(name)
        if isinstance(node, ast.Call) and re.match(r"random\.|Random$|SystemRandom$", ast.unparse(node.func))
    ]
    assert not drawn, drawn


def test_compiled_code_uses_no_clock_io_or_logging() -> None:
    forbidden = {"time", "random", "socket", "os", "threading", "logging", "asyncio", "datetime"}
    wrong = [
        f"{name}: {module}"
        for name in files("ext", suffixes=(".pyx", ".pxd", ".pxi"))
        # This file is the compiled part of cluster/platform/files.py, so it has to do I/O.
        if name != "ext/cluster/_file.pyx"
        for module, _ in cython_imports(name)
        if module.split(".")[0] in forbidden or module.startswith(("posix", "libc.time"))
    ]
    assert not wrong, wrong


def test_nothing_is_ever_unpickled() -> None:
    wrong = [
        f"{found.file}:{found.line} imports {found.module}"
        for name in files(*PRODUCT, "bench")
        for found in imports(name)
        if found.module.split(".")[0] in UNPICKLERS
    ]
    wrong += [
        f"{name} imports {module}"
        for name in files("ext", suffixes=(".pyx",))
        for module, _ in cython_imports(name)
        if module.split(".")[0] in UNPICKLERS
    ]
    assert not wrong, wrong


def test_macs_are_computed_in_one_module_and_compared_in_constant_time() -> None:
    handshake = "cluster/net/handshake.py"
    compares_passwords = "src/tenure/web/application.py"
    users = [name for name in files(*PRODUCT) for found in imports(name) if found.module == "hmac"]
    assert users == [handshake, compares_passwords]
    calls = [node for node in nodes(handshake) if isinstance(node, ast.Call)]
    constant = [each for each in calls if ast.unparse(each.func) == "hmac.compare_digest"]
    received = {ast.unparse(each.args[0]) for each in constant}
    assert received == {"proof", "mac"}
    assert all(ast.unparse(each.args[1]).startswith("prove(") for each in constant)
    compared = [
        f"{handshake}:{node.lineno}: {ast.unparse(node)}"
        for node in nodes(handshake)
        if isinstance(node, ast.Compare)
        for text in map(ast.unparse, [node.left, *node.comparators])
        if text in received or "prove(" in text
    ]
    assert not compared, compared


def test_nothing_generated_is_committed() -> None:
    generated = re.compile(
        r"\.(c|cpp|o|so|dylib|pyd|pyc|html|egg|whl|gz|log)$|(^|/)(__pycache__|build|dist|\.tox|\.hypothesis|\.benchmarks|[^/]+\.egg-info)/"
    )
    assert committed_files()
    sources = re.compile(r"bench/\w+\.c|src/tenure/web/page\.html")
    found = [name for name in committed_files() if generated.search(name) and not sources.fullmatch(name)]
    assert not found, found


# The patterns are split into pieces, so that they do not match this file.
MACHINE = re.compile(
    "|".join(["/wor" + "k/", "/roo" + "t/", "/hom" + "e/", "/tmp/" + "venv", "/share" + "d/", r"\.libr" + "ary"])
)
REGISTRY = re.compile(
    "|".join(["pypi" + r"\.org", "pythonhosted" + r"\.org", "debian" + r"\.org", "npm" + "js"]), re.IGNORECASE
)
UNFINISHED = re.compile("|".join([r"\bTO" + r"DO\b", r"\bFIX" + r"ME\b", r"\bXX" + r"X\b", "except Exception: *pass"]))


def _lines_with(pattern: re.Pattern[str], names: list[str]) -> list[str]:
    return [
        f"{name}:{number}: {line.strip()[:100]}"
        for name in names
        for number, line in enumerate(read(name).splitlines(), 1)
        if pattern.search(line)
    ]


def _texts() -> list[str]:
    return [name for name in project_files() if not name.endswith((".png", ".svg"))]


def test_no_file_mentions_a_local_path_or_a_package_registry() -> None:
    assert not _lines_with(MACHINE, _texts())
    assert not _lines_with(REGISTRY, _texts())


def test_no_todo_markers_or_swallowed_exceptions() -> None:
    assert not _lines_with(UNFINISHED, files(*EVERYWHERE, suffixes=(".py", ".pyx", ".pyi")))


def test_no_test_sleeps_to_wait_for_a_state() -> None:
    sleeping = re.compile(r"\btime\.sle" + r"ep\(|\basyncio\.sle" + r"ep\((?!0\))")
    # Polling helpers and test programs may sleep, and so may simulations, which use virtual time.
    allowed = re.compile(r"tests/(support\w*|sim/\w+|jobs/simulation/\w+|lab/\w+|\w+/(support|worker|program)\w*)\.py")
    assert not [line for line in _lines_with(sleeping, files("tests")) if not allowed.match(line)]


def test_lint_suppressions_name_a_rule() -> None:
    blanket = re.compile(r"#\s*(type:\s*ignore(?!\[)|no" + r"qa(?!: ))")
    assert not _lines_with(blanket, files(*EVERYWHERE))
