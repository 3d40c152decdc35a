"""Project-wide rules that ruff cannot check: the direction of imports, and what must not be committed."""

from __future__ import annotations

import ast
import re
import subprocess

from tests.support.project_files import (
    ROOT,
    cython_imports,
    files,
    import_circles,
    import_graph,
    imports,
    module_of,
    needs_repository,
    nodes,
    read,
)

PRODUCT = ("cluster", "src")

# The layers of docs/internals/architecture.md, lowest first. A module belongs to the longest name that it starts with.
LAYERS = {
    "runtime": "runtime errors _version",
    "foundation": "core",
    "adapters": "stores.providers stores.store stores.index stores.connections",
    "backends": "stores cluster",
    "leases": "core.api",
    "features": "jobs electors strategic recipes observe fencing health",
    "coordinator": "_coordinator _connect _connect_raft _serve _settings",
    "public names": "__init__ _version aio types",
    "applications": "cli web integrations testing _options __main__ cluster.__main__",
}
LAYER_OF = {f"tenure.{name}.": layer for layer, names in LAYERS.items() for name in names.split()}


def layer_of(module: str) -> str:
    return LAYER_OF[max(filter(f"{module}.__init__.".startswith, LAYER_OF), key=len)]


def may_import(importer: str, module: str) -> bool:
    order = list(LAYERS)
    if order.index(layer_of(module)) > order.index(layer_of(importer)):
        return False
    if module.startswith("tenure.cluster"):
        return importer.startswith(
            ("tenure.cluster", "tenure._connect", "tenure._settings", "tenure.cli.group", "tenure.testing")
        )
    if module.startswith("tenure.stores"):
        return importer.startswith("tenure.stores") or layer_of(importer) in ("coordinator", "applications")
    return True


def test_imports_follow_the_layers() -> None:
    upward = [
        f"{importer} imports {module}"
        for importer, modules in import_graph(files("cluster", "src/tenure", suffixes=(".py", ".pyi"))).items()
        for module in modules
        if not may_import(importer, module)
    ]
    upward += [
        f"{name} imports {module}"
        for name in files("ext", suffixes=(".pyx", ".pxd", ".pxi"))
        for module, is_cimport in cython_imports(name)
        if module.split(".")[0] in ("tenure", "cluster") and not is_cimport
    ]
    assert not upward, upward


def test_imports_within_the_raft_backend_go_downward() -> None:
    order = [
        "protocol", "platform", "net", "storage", "raft", "group", "client", "recovery", "server", "config", "local",
        "replica",
    ]  # fmt: skip

    def height(module: str) -> int:
        return next((at for at, name in enumerate(order) if f"{module}.".startswith(f"tenure.cluster.{name}.")), -1)

    upward = [
        f"{importer} imports {module}"
        for importer, modules in import_graph(files("cluster")).items()
        for module in modules
        if 0 <= height(importer) < height(module)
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
    assert import_circles(import_graph(files(*PRODUCT, suffixes=(".py", ".pyi")))) == []


def test_no_module_imports_a_test_module() -> None:
    """This reads the text, so that it also covers the programs that tests keep in strings."""
    statement = re.compile(r"\b(?:from|import) (?:tests|bench)\b[\w., ]*(?:\([^)]*)?")
    found = [
        f"{name}: {text}"
        for name in files("tests", "bench")
        for text in statement.findall(read(name))
        if re.search(r"\btest_", text)
    ]
    assert not found, "move the shared code to a support module"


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
    assert assigning == {"src/tenure/jobs/model/states.py"}


def test_only_job_storage_builds_job_keys() -> None:
    spelled = [
        f"{name}:{node.lineno} {node.value!r}"
        for name in files(*PRODUCT)
        if not name.startswith("src/tenure/jobs/storage/")
        for node in nodes(name)
        if isinstance(node, ast.Constant) and isinstance(node.value, (str, bytes))
        if re.match(r"b?['\"]job/", repr(node.value))
    ]
    # The health check needs a prefix to find out whether there are jobs, without importing them. A store without an
    # index needs one to limit its scans, and any process must be able to tell a pause from bookkeeping.
    assert [each.partition(" ")[2] for each in spelled] == ["'job/'", "'job/about/'", "'job/control/'"], spelled


def test_compiled_code_uses_no_clock_io_logging_or_pickle() -> None:
    forbidden = {"time", "random", "socket", "os", "threading", "logging", "asyncio", "datetime", "pickle", "marshal"}
    wrong = [
        f"{name}: {module}"
        for name in files("ext", suffixes=(".pyx", ".pxd", ".pxi"))
        # This file is the compiled part of cluster/platform/files.py, so it has to do I/O.
        if name != "ext/cluster/_file.pyx"
        for module, _ in cython_imports(name)
        if module.split(".")[0] in forbidden or module.startswith(("posix", "libc.time"))
    ]
    assert not wrong, wrong


def test_product_imports_no_module_that_unpickles() -> None:
    pattern = re.compile(r"^\s*(import|from) .*\b(pickle|marshal|shelve)\b", re.MULTILINE)
    assert not [name for name in files(*PRODUCT) if pattern.search(read(name))]


def test_product_hashes_only_with_sha256() -> None:
    """Python refuses most other hashes in FIPS mode, and releases must agree, so a hash cannot be replaced later."""
    pattern = re.compile(r"\b(blake2[bs]|md5|sha1|uuid[35])\(")
    # FIPS mode allows SHA-1 here, where it protects nothing: in the UUIDs of idempotency keys, and in a script's name.
    allowed = ["src/tenure/jobs/attempt/steps.py", "src/tenure/stores/providers/_redis_script.py"]
    assert sorted(name for name in files(*PRODUCT) if pattern.search(read(name))) == allowed


def test_macs_are_computed_in_one_module_and_compared_in_constant_time() -> None:
    handshake = "cluster/net/handshake.py"
    compares_passwords = "src/tenure/web/access.py"
    users = [name for name in files(*PRODUCT) for found in imports(name) if found.module == "hmac"]
    assert users == [handshake, compares_passwords]
    calls = [node for node in nodes(handshake) if isinstance(node, ast.Call)]
    constant = [each for each in calls if ast.unparse(each.func) == "hmac.compare_digest"]
    received = {ast.unparse(each.args[0]) for each in constant}
    assert received == {"proof"}
    assert all(ast.unparse(each.args[1]).startswith("prove(") for each in constant)
    compared = [
        f"{handshake}:{node.lineno}: {ast.unparse(node)}"
        for node in nodes(handshake)
        if isinstance(node, ast.Compare)
        for text in map(ast.unparse, [node.left, *node.comparators])
        if text in ("proof", "proofs", "mac") or "prove(" in text
    ]
    assert not compared, compared


@needs_repository
def test_nothing_generated_is_committed() -> None:
    committed = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines()
    generated = re.compile(
        r"\.(c|cpp|o|so|dylib|pyd|pyc|html|egg|whl|gz|log)$|(^|/)(__pycache__|build|dist|\.tox|\.hypothesis|\.benchmarks|[^/]+\.egg-info)/"
    )
    assert committed
    sources = re.compile(r"bench/\w+\.c|src/tenure/web/page\.html")
    found = [name for name in committed if generated.search(name) and not sources.fullmatch(name)]
    assert not found, found
