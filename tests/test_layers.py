"""Checks the imports against the structure in docs/internals/ARCHITECTURE.md."""

import ast
import functools
import graphlib
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

PACKAGE = Path(__file__).parents[1] / "p2pfs"
MAX_MODULES = 25

FOUNDATION = "errors version metrics patched < units green < base < config < formats < protocol worker < net local"
ENGINE = "disks < cluster < catalog < ledger < content < repair"
"""The content-addressed peer store. Since it stands below them, it knows no buckets, no users and no HTTP."""
NAMES = "transfers metadata_copy disk_health < buckets < access < s3_formats pins < restore health"
FEATURES = "shares conversion backup mirror du"
"""None imports another. `admin` reports on all of them."""
PROGRAMS = "admin < client < node gateway < setup < cli daemon < __init__ __main__"

ORDER = {
    "": " < ".join((FOUNDATION, ENGINE, NAMES, FEATURES, PROGRAMS)),
    "disks": "layout < migrate < index < packs < blocks < set",
    "ledger": "raft rows < storage < raft_node < proposer < replicated_ledger",
    "node": "gateway_child < gateway_supervisor < certificate_watcher engine < subjects < node",
    "mirror/s3": "http_client < listing < bucket_settings content_check version_mapping < source_bucket < download "
    "< follower",
    "client": "answers minio_iam < rpc < download < encrypted_links < upload mount share < backup "
    "< api < client < filesystem",
    "gateway": "http < common < buckets oidc < ipfs s3 < files website < api web < share "
    "< anonymous_access console_key_checks < router < main",
    "gateway/s3": "signing < request < policy_context < authorization < handlers < operations < sts < application",
}
"""The order within each package, lowest first. A part may import only those to the left of its `<`."""

PURE = (
    "formats.ipld", "formats.stripes", "formats.placement", "protocol", "cluster.swim", "cluster.cluster_time",
    "catalog.pins", "ledger.raft", "content.stripes.rules", "repair.removal_rule", "repair.audit.audit_schedule",
    "repair.audit.block_decisions", "buckets.transactions", "buckets.fair_commits", "health.health",
    "health.status_summary",
)
"""These take time, chance and bytes as arguments, so that a simulator or a model can run them."""
IMPURE = {
    "asyncio", "concurrent", "datetime", "fcntl", "io", "logging", "mmap", "multiprocessing", "os", "pathlib", "random",
    "secrets", "select", "selectors", "shutil", "signal", "socket", "socketserver", "ssl", "subprocess", "tempfile",
    "threading", "time", "uuid", "sqlite3", "gevent",
}


class Import(NamedTuple):
    """An imported module, with the location and layer of the import statement."""

    module: str
    location: str
    layer: str


def modules() -> Iterator[tuple[Path, str]]:
    for path in sorted(PACKAGE.rglob("*.py")):
        yield path, path.relative_to(PACKAGE).parts[0].removesuffix(".py")


def statements(parent: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, but without expressions, which are most of a tree."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, ast.expr):
            yield node
            yield from statements(node)


def imports_of(source: str, package: list[str]) -> Iterator[tuple[int, str]]:
    """Yield the line and full name of every import, including nested ones. `from a.b import x` yields a.b.x."""
    for node in statements(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else []
            module = ".".join([*base, *([node.module] if node.module else [])])
            yield from ((node.lineno, f"{module}.{alias.name}") for alias in node.names)


@functools.cache
def all_imports() -> list[Import]:
    found = []
    for path, layer in modules():
        package = ["p2pfs", *path.relative_to(PACKAGE).parts[:-1]]
        for line, module in imports_of(path.read_text(), package):
            found.append(Import(module, f"{path.relative_to(PACKAGE.parent)}:{line}", layer))
    return found


@functools.cache
def uses() -> dict[str, set[str]]:
    """Return what each module imports: modules of p2pfs by their full names, and others by their first."""
    names = {".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts): path for path in PACKAGE.rglob("*.py")}
    return {
        name: {
            next((it for it in (module, module.rpartition(".")[0]) if it in names), module.partition(".")[0])
            for _, module in imports_of(path.read_text(), name.split(".")[:-1])
        }
        for name, path in names.items()
    }


@functools.cache
def reached_from(module: str) -> frozenset[str]:
    direct = () if module == "p2pfs.units" else uses().get(module, ())  # it formats times, and reads no clock
    return frozenset({module}).union(*map(reached_from, direct))


def within(*parts: str) -> list[str]:
    found = [it for it in uses() if f"{it}.".startswith(tuple(f"p2pfs.{part}." for part in parts))]
    assert len(found) >= len(parts)
    return found


def layers_of(order: str) -> list[str]:
    return order.replace("<", " ").split()


@pytest.mark.parametrize("package", ORDER)
def test_parts_of_a_package_import_only_parts_below_them(package: str) -> None:
    ranks = {name: rank for rank, names in enumerate(ORDER[package].split("<")) for name in names.split()}
    paths = (PACKAGE / package).iterdir()
    parts = {path.stem: path.is_dir() for path in paths if path.stem[0] != "_" and path.stem != "py"}
    assert {name for name, is_directory in parts.items() if is_directory} <= ranks.keys()
    assert ranks.keys() - {"__init__", "__main__"} <= parts.keys() and (package or parts.keys() <= ranks.keys())
    violations, prefix = [], f"p2pfs/{package}/".replace("//", "/")
    for module, location, _ in all_imports():
        source = location.removeprefix(prefix).partition("/")[0].partition(".")[0]
        target = module.removeprefix(prefix.replace("/", ".")).partition(".")[0]
        if not (location.startswith(prefix) and module.startswith(prefix.replace("/", "."))):
            continue
        if source != target and source in ranks and target in ranks and ranks[target] >= ranks[source]:
            violations.append(f"{location} imports {module}")
    assert not violations, "\n".join(violations)


def test_no_folder_has_too_many_modules() -> None:
    counts = Counter(str(path.parent.relative_to(PACKAGE.parent)) for path, _ in modules() if path.stem != "__init__")
    crowded = {folder: count for folder, count in counts.items() if count > MAX_MODULES}
    assert not crowded, f"{crowded}: divide a folder of more than {MAX_MODULES} modules by subject"


def test_no_modules_import_each_other() -> None:
    try:
        graphlib.TopologicalSorter(uses()).prepare()
    except graphlib.CycleError as error:
        pytest.fail("these import each other, so that none can be read alone: " + " <- ".join(error.args[1]))


def test_only_the_remover_and_rollbacks_discard_blocks() -> None:
    callers = {
        str(path.relative_to(PACKAGE)) for path, layer in modules() if layer not in ("client", "gateway", "cli")
        if path.parent.parent.name != "disks"
        if re.search(r"\b(store|local|_local|it)\.(discard|discard_from|delete)\b", path.read_text())
    }
    rollbacks = {"content/replicate.py", "disks/local_store.py", "content/block_server.py"}
    assert callers == {"repair/remover.py", *rollbacks}, "propose it to the remover (docs/internals/REMOVAL.md)"
    planners = [PACKAGE / "disks/set" / f"{it}.py" for it in ("rebalance", "stripe_disks", "disk_copies")]
    assert not [it for it in planners if re.search(r"\.(discard|delete)", it.read_text())]


def test_no_test_file_imports_another() -> None:
    pattern = re.compile(r"^from tests[\w.]*(\.| import .*\b)(test|greenlet)_", re.MULTILINE)
    importing = [str(it) for it in Path(__file__).parent.rglob("*.py") if pattern.search(it.read_text())]
    assert not importing, "move what they share into a module without tests"


def test_the_rules_are_pure() -> None:
    assert {module: found for module in within(*PURE) if (found := reached_from(module) & IMPURE)} == {}
    calls = [
        f"{module}:{node.lineno} calls {node.func.id}()"
        for module in within(*PURE)
        for node in ast.walk(ast.parse((PACKAGE.parent / f"{module.replace('.', '/')}.py").read_text()))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in ("open", "print", "input")
    ]
    assert not calls


def test_clients_take_only_pure_modules_from_a_node() -> None:
    """The gateway is a client too. They share a node's records and rules, and nothing that has a disk or a member."""
    of_node = set(within("node", "admin", *layers_of(f"{ENGINE} {NAMES} {FEATURES}"))) - set(within("s3_formats"))
    shared = {it for module in within("client", "gateway") for it in uses()[module] & of_node}
    assert {module: found for module in shared if (found := reached_from(module) & IMPURE)} == {}


@pytest.mark.parametrize(("parts", "forbidden"), [
    (("daemon",), ("gateway", "cli")), (("node",), ("client",)), (("client", "local"), ("green", "config")),
    (("cli",), ("green", "node", "gateway")), (("disks",), ("net",)),
    (("disks.set", "disks.blocks", "disks.packs", "disks.index"), ("green",)),
    (("ledger.storage", "catalog.catalog"), ("green", "net")),
])
def test_what_is_not_even_imported_indirectly(parts: tuple[str, ...], forbidden: tuple[str, ...]) -> None:
    assert [module for module in within(*parts) if reached_from(module) & set(within(*forbidden))] == []


def test_only_green_names_gevent() -> None:
    violations = [
        f"{location} imports {module}: only p2pfs/green.py names gevent, so that all else can be tested without it"
        for module, location, layer in all_imports()
        if module.split(".")[0] in ("gevent", "greenlet") and layer not in ("green", "patched")
    ]
    assert not violations, "\n".join(violations)


def test_every_tls_context_isolates_its_sockets() -> None:
    makes_context = re.compile(r"(?<!isolated\()ssl\.(create_default_context|SSLContext)\(")
    assert [path for path in PACKAGE.rglob("*.py") if makes_context.search(path.read_text())] == []


@pytest.mark.parametrize("module", ["p2pfs", "p2pfs.client", "p2pfs.cli"])
def test_importing_loads_no_gevent_and_patches_nothing(module: str) -> None:
    program = (
        f"import {module}, socket, sys\n"
        "p2pfs = sys.modules['p2pfs']\n"
        "getattr(p2pfs, 'Client')\n"
        "assert 'gevent' not in sys.modules, 'gevent is loaded'\n"
        "assert socket.socket.__module__ == 'socket', 'socket is patched'\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60,
                          cwd=PACKAGE.parent, check=False)
    assert done.returncode == 0, done.stderr


def test_a_node_starts_without_the_code_for_s3_sources() -> None:
    slow = {"botocore", "p2pfs.mirror.s3", "p2pfs.s3_formats"}
    program = f"import p2pfs.node.node, sys; assert not {slow} & sys.modules.keys()"
    subprocess.run([sys.executable, "-c", program], timeout=60, cwd=PACKAGE.parent, check=True)


def test_patching_comes_first_in_the_node() -> None:
    tree = ast.parse((PACKAGE.parent / "bin/p2pfs-node").read_text())
    imports = [ast.unparse(node) for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)]
    before = imports[: imports.index("import p2pfs.patched")]
    assert before == ["import gc", "import os", "import sys", "from importlib.util import find_spec"], (
        "the standard library must be patched before any import that is not needed to get there"
    )


def test_import_parser_handles_all_forms() -> None:
    source = "import a.b\ndef f():\n    from p2pfs import x\n    from ..net import y\nfrom . import z\n"
    found = [module for _, module in imports_of(source, ["p2pfs", "core"])]
    assert sorted(found) == ["a.b", "p2pfs.core.z", "p2pfs.net.y", "p2pfs.x"]
