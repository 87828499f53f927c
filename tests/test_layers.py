"""Checks the imports of every module against the layers in docs/internals/ARCHITECTURE.md."""

from __future__ import annotations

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

LEAVES = {
    "errors", "units", "ini", "sparse", "spare_memory", "config", "metrics", "secret_files", "terminal", "version",
    "linux",
}
IMPURE = {
    "asyncio", "concurrent", "datetime", "fcntl", "io", "logging", "mmap", "multiprocessing", "os", "pathlib", "random",
    "secrets", "select", "selectors", "shutil", "signal", "socket", "socketserver", "ssl", "subprocess", "tempfile",
    "threading", "time", "uuid",
}


class Layer(NamedTuple):
    """The parts of p2pfs that a layer may import, and the reason for the restriction."""

    allowed: set[str]
    reason: str


LAYERS = {
    "errors": Layer(set(), "errors is a leaf: everything imports it"),
    "version": Layer(set(), "version is a leaf"),
    "metrics": Layer(set(), "metrics is a leaf"),
    "terminal": Layer(set(), "terminal is a leaf"),
    "units": Layer({"errors"}, "units is a leaf: it may only raise our errors"),
    "linux": Layer(set(), "linux is a leaf"),
    "spare_memory": Layer(set(), "spare_memory is a leaf"),
    "sparse": Layer(set(), "sparse is a leaf"),
    "ini": Layer({"errors"}, "ini is a leaf: it may only raise our errors"),
    "secret_files": Layer({"errors"}, "secret_files is a leaf: it may only raise our errors"),
    "config": Layer({"errors", "units", "ini", "secret_files", "terminal", "config"},
                    "config is a leaf: it may only raise our errors"),
    "logs": Layer({"errors"}, "logs serves the tops and knows nothing of a node"),
    "systemd": Layer({"errors"}, "systemd serves the daemon and knows nothing of a node"),
    "core": Layer({"errors", "units", "core"}, "core is pure: values in, values out, so that a simulator can run it"),
    "store": Layer(LEAVES | {"core", "store"}, "store is blocking disk code: it knows neither net nor node nor green"),
    "net": Layer(LEAVES | {"core", "net"}, "net is blocking socket code: it knows neither store nor node nor green"),
    "green": Layer({"errors", "metrics"}, "green is the seam to gevent and knows nothing of what runs on it"),
    "patched": Layer(set(), "patched comes before all else"),
    "out_of_memory": Layer({"green"}, "out_of_memory ends a server process, whatever runs in it"),
    "batcher": Layer({"errors", "green"}, "batcher knows how questions wait, and not what they are"),
    "pacing": Layer(
        {"errors", "green", "metrics", "net", "pacing"}, "pacing knows clients' sockets, and not what they carry"
    ),
    "local_nodes": Layer({"errors", "core"}, "local_nodes only looks at local files, and is quick to load"),
    "local_tree": Layer(LEAVES | {"core", "local_nodes"}, "local_tree walks local files, with or without a node"),
    "compute_cid": Layer(LEAVES | {"core", "local_tree"}, "compute_cid needs no node"),
    "crypt": Layer({"errors", "core", "crypt"}, "crypt is formats and keys: bytes in, bytes out"),
    "s3_formats": Layer({"errors", "core", "s3_formats"},
                        "s3_formats serves the node and the gateway, and knows neither"),
    "node": Layer(
        LEAVES | {"core", "crypt", "store", "net", "green", "batcher", "pacing", "node", "local_tree", "s3_formats"},
        "nothing imports the tops",
    ),
    "client": Layer({"errors", "units", "ini", "sparse", "version", "core", "crypt", "net", "client", "local_tree",
                     "local_nodes", "secret_files", "linux"},
                    "client is for anyone's Python: no gevent, no node, no store"),
    "cli": Layer(LEAVES | {"core", "crypt", "client", "cli", "local_tree", "compute_cid", "logs", "setup"},
                 "cli is a client, not a node; it prepares a new disk as setup does"),
    "setup": Layer(LEAVES | {"core", "store", "net", "node", "client", "setup"},
                   "setup makes a node's files, and runs none"),
    "daemon": Layer(LEAVES | {"core", "green", "node", "setup", "logs", "out_of_memory", "systemd"},
                    "daemon runs a node, and nothing imports it"),
    "gateway": Layer({"errors", "units", "config", "core", "client", "crypt", "net", "green", "batcher", "logs",
                      "out_of_memory", "metrics", "pacing", "terminal", "s3_formats", "gateway"},
                     "the gateway serves HTTP and is a client of the node: it knows no block store and no member"),
    "__init__": Layer({"client", "core", "errors", "version"}, "the package offers the client and patches nothing"),
    "__main__": Layer({"cli"}, "python -m p2pfs is the command line"),
}

ORDER = {
    "core": "ipld placement problems audit_counts < source < redundancy < meta swim stripes "
    "< repair < buckets < raft auth master_keys < protocol < ledger_merge status < mirror",
    "store": "age_clock datadir layout < migrate < index < packs < blocks meta < disks < metadata_copy",
    "node": "worker gateway_child auto_https < members < transfer < reading stripes meta < mark scrub upload "
    "< keys repair "
    "< buckets disks gateway_process "
    "< certificate_watcher services < content < pins < recovery < mirror < status < alerts conversion < handlers "
    "< node",
    "node/handlers": "requests responses < access admin buckets content peers pins < verb_table",
    "node/mirror/s3": "server < listing < minio_account < bucket_settings content_check plan "
    "< objects < download < source",
    "client": "answers reports minio_iam < rpc < download < encrypted_links < upload mount share < backup "
    "< api < client",
    "gateway": "http < common < buckets oidc < ipfs s3 < files website < api web < share "
    "< anonymous_access console_key_checks < router < main",
    "gateway/s3": "signing < request < auth < handlers < operations < sts < application",
}
"""The order within each package, lowest first. A part may import only those to the left of its `<`."""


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


def test_every_module_belongs_to_a_layer() -> None:
    unknown = sorted({str(path.relative_to(PACKAGE.parent)) for path, layer in modules() if layer not in LAYERS})
    assert not unknown, f"{unknown} belong to no layer: add a row to LAYERS, with its reason"


def test_imports_go_downwards() -> None:
    violations = []
    for module, location, layer in all_imports():
        if module.startswith("p2pfs."):
            target = module.split(".")[1]
            if layer in LAYERS and target not in LAYERS[layer].allowed:
                violations.append(f"{location} imports {module}: {LAYERS[layer].reason}")
    assert not violations, "\n".join(violations)


def test_no_layer_leads_from_the_node_to_the_gateway() -> None:
    reached = {"daemon"}
    while more := {it for layer in reached for it in LAYERS[layer].allowed} - reached:
        reached |= more
    assert "node" in reached and "gateway" not in reached, "move what both need to a layer below them"


@pytest.mark.parametrize("package", ORDER)
def test_parts_of_a_package_import_only_parts_below_them(package: str) -> None:
    ranks = {name: rank for rank, names in enumerate(ORDER[package].split("<")) for name in names.split()}
    parts = {path.stem: path.is_dir() for path in (PACKAGE / package).iterdir() if not path.name.startswith("_")}
    assert {name for name, is_directory in parts.items() if is_directory} <= ranks.keys() <= parts.keys()
    violations = []
    for module, location, _ in all_imports():
        source = location.removeprefix(f"p2pfs/{package}/").partition("/")[0].partition(".")[0]
        target = module.removeprefix(f"p2pfs.{package.replace('/', '.')}.").partition(".")[0]
        if source != target and source in ranks and target in ranks and ranks[target] >= ranks[source]:
            violations.append(f"{location} imports {module}")
    assert not violations, "\n".join(violations)


def test_no_handler_imports_another() -> None:
    violations = [
        f"{location} imports {module}: move what both need to a package below the handlers"
        for module, location, _ in all_imports()
        if (folder := Path(location).parent).parent == Path("p2pfs/node/handlers")
        and module.startswith(".".join(folder.parts) + ".")
    ]  # ORDER forbids the imports between these folders
    assert not violations, "\n".join(violations)


def test_no_folder_has_too_many_modules() -> None:
    counts = Counter(str(path.parent.relative_to(PACKAGE.parent)) for path, _ in modules() if path.stem != "__init__")
    crowded = {folder: count for folder, count in counts.items() if count > MAX_MODULES}
    assert not crowded, f"{crowded}: divide a folder of more than {MAX_MODULES} modules by subject"


def test_no_modules_import_each_other() -> None:
    names = {".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts): path for path in PACKAGE.rglob("*.py")}
    uses = {
        name: {
            found for _, module in imports_of(path.read_text(), name.split(".")[:-1])
            for found in (module, module.rpartition(".")[0]) if found in names
        }
        for name, path in names.items()
    }
    try:
        graphlib.TopologicalSorter(uses).prepare()
    except graphlib.CycleError as error:
        pytest.fail("these import each other, so that none can be read alone: " + " <- ".join(error.args[1]))


def test_only_the_remover_and_rollbacks_discard_blocks() -> None:
    callers = {
        str(path.relative_to(PACKAGE)) for path, layer in modules() if layer == "node"
        if re.search(r"\b(store|local|_local|it)\.(discard|discard_from|delete)\b", path.read_text())
    }
    rollbacks = {"node/transfer/replicate.py", "node/transfer/local_store.py", "node/handlers/peers/blocks.py"}
    assert callers == {"node/repair/remover.py", *rollbacks}, "propose it to the remover (docs/internals/REMOVAL.md)"
    planners = [PACKAGE / "store/disks" / f"{it}.py" for it in ("rebalance", "stripe_disks", "disk_copies")]
    assert not [it for it in planners if re.search(r"\.(discard|delete)", it.read_text())]


def test_no_test_file_imports_another() -> None:
    pattern = re.compile(r"^from tests[\w.]*(\.| import .*\b)(test|greenlet)_", re.MULTILINE)
    importing = [str(it) for it in Path(__file__).parent.rglob("*.py") if pattern.search(it.read_text())]
    assert not importing, "move what they share into a module without tests"


def test_core_is_pure() -> None:
    violations = [
        f"{location} imports {module}: core takes time, chance and bytes as arguments"
        for module, location, layer in all_imports() if layer == "core" and module.split(".")[0] in IMPURE
    ]
    for path, layer in modules():
        if layer == "core":
            violations += [
                f"{path.relative_to(PACKAGE.parent)}:{node.lineno} calls {node.func.id}(): core touches no file"
                for node in ast.walk(ast.parse(path.read_text()))
                if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
                and node.func.id in ("open", "print", "input")
            ]
    assert not violations, "\n".join(violations)


def test_only_green_names_gevent() -> None:
    violations = [
        f"{location} imports {module}: only p2pfs/green.py names gevent, so that all else can be tested without it"
        for module, location, layer in all_imports()
        if module.split(".")[0] in ("gevent", "greenlet") and layer not in ("green", "patched")
    ]
    assert not violations, "\n".join(violations)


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
    slow = {"botocore", "p2pfs.node.mirror.s3", "p2pfs.s3_formats"}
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
