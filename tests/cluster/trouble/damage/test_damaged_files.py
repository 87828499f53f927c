"""Applies every kind of damage to every file of a data directory: on a lone node, on one of three, and on all three.

The files of a node with three disks are damaged on one disk, and on all of them.

No live block may be deleted, no wrong response given, and `status` may be healthy only if everything is readable. A
sample runs by default; `make check` runs all cases, and DAMAGE_SEED selects other offsets for the damage.
"""

import functools
import itertools
import os
import random
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

import pytest

from devtools.harness.cluster import ROOT, Node, wait_until
from p2pfs import Client, errors
from p2pfs.metadata_copy.disk_copy import read_entry, read_manifests
from tests.cluster.trouble.damage.faults import KINDS, damage
from tests.cluster.trouble.damage.template import STOPS, WAIT_S, Template, is_copied
from tests.cluster.trouble.lost_data_dir import command, lose_data_dir

SCOPES = ("lone", "one-of-three", "all-three")
DISK_SCOPES = ("one-disk", "all-disks")
ALL_SCOPES = (*SCOPES, *DISK_SCOPES)
DISK = "DISK/"
"""The prefix of a pattern for files in the directories of `[storage] disks`."""
Templates = Callable[[str, bool], Template]


class FileGroup(NamedTuple):
    """Files that are damaged together. Grouped only where the nodes must recover, so that none masks another."""

    patterns: tuple[str, ...]
    recovers: tuple[str, ...] = ALL_SCOPES
    """The setups in which the nodes must become healthy, serve everything and collect garbage again without help."""
    stops: tuple[str, ...] = ()
    """The kinds of stop that each case runs after. If empty, the files are the same after both, and cases alternate."""
    places: tuple[str, ...] = SCOPES


FILE_GROUPS = {
    "catalog": FileGroup(("catalog.sqlite",), stops=STOPS),
    "catalog-wal": FileGroup(("catalog.sqlite-wal",), stops=("killed",)),
    "ledger": FileGroup(("ledger.sqlite",), stops=STOPS),
    "ledger-wal": FileGroup(("ledger.sqlite-wal",), stops=("killed",)),
    "journals": FileGroup(("catalog.jsonl", "ledger.jsonl"), stops=STOPS),
    "blocks": FileGroup(("blocks/*",), ("one-of-three",)),
    "packed-blocks": FileGroup(("packs/*",), ("one-of-three",), stops=STOPS),
    "first-copies": FileGroup(("members.jsonl", "revoked", "own-secret", "master-keys")),
    "master-keys": FileGroup(("master-keys", "master-keys.copy"), ("one-of-three",)),
    "expendable": FileGroup((
        "lock", "recent/*", "temp/*", "quarantine/*", "*.sqlite.reserve", "ledger.sqlite-shm", "catalog-dropped-*",
        "scrub", "clock", "tls/*", "client/ca.pem", "client/cert.pem", "invitations/*", "usage", "usage.old",
        "members.copy", "revoked.copy", "own-secret.copy", "master-keys.copy", "capacity.jsonl", "history.jsonl",
        "failing.json", "grants.jsonl",
        "recovery-secret",
    ), stops=STOPS),
    "index": FileGroup(("index/*",), stops=STOPS, places=("lone", "all-three", "all-disks")),
    "disk-list": FileGroup(("disks.json",), places=("all-disks",)),
    "starts-and-settings": FileGroup(("starts.jsonl", "settings.json", "drives.json"), places=("all-disks",)),
    "first-marker": FileGroup(("DISK/disk.json",), places=DISK_SCOPES),
    "both-markers": FileGroup(("DISK/disk.json", "DISK/disk.copy"), (), places=DISK_SCOPES),
    "disk-expendable": FileGroup((
        "DISK/disk.copy", "DISK/usage", "DISK/usage.old", "DISK/incoming/*", "DISK/recent/*", "DISK/temp/*",
        "DISK/quarantine/*",
    ), stops=STOPS, places=("all-disks",)),
    "disk-blocks": FileGroup(("DISK/blocks/*", "DISK/packs/*"), places=("one-disk",)),
    "metadata-copy": FileGroup(("DISK/metadata/*",), places=("all-disks",)),
    "superseded": FileGroup(("superseded/*",), ()),
    "identity": FileGroup(("identity.pem",), ()),
    "client-key": FileGroup(("client/key.pem",), ()),
    "cluster": FileGroup(("cluster",), (), places=SCOPES[1:]),
    "format": FileGroup(("format",), ()),  # last, because the template must be rebuilt after it
}
WITHOUT_CONTENT = ("control.sock", "catalog.accept-loss", "webhook-*.token")
"""A socket, a file whose content is never read, and files that are written from the environment before each use."""
DURING_A_REBUILD = ("ledger.sqlite.new",)
"""Left only by a crash between two renames; tests/unit/ledger/storage/test_ledger_recovery.py covers damage to it."""
ONLY_COMPARED = ("restored-kit", "root-key", "without-ledger")
"""Only some nodes have them. Any damage reads as another kit, or as a key or member that does not exist."""


class Case(NamedTuple):
    row: str
    kind: str
    place: str
    stop: str

    def __str__(self) -> str:
        return "-".join(self)


def all_cases() -> Iterator[Case]:
    for name, row in FILE_GROUPS.items():
        for place, kind in itertools.product(row.places, KINDS):
            turn = STOPS[(ALL_SCOPES.index(place) + KINDS.index(kind)) % 2]
            yield from (Case(name, kind, place, stop) for stop in row.stops or (turn,))


SAMPLE = [
    Case("catalog", "flipped", "lone", "stopped"),
    Case("catalog", "older", "lone", "stopped"),
    Case("catalog-wal", "truncated", "lone", "killed"),
    Case("ledger", "zeroed", "lone", "killed"),
    Case("blocks", "flipped", "lone", "stopped"),
    Case("first-copies", "missing", "lone", "stopped"),
    Case("master-keys", "older", "lone", "stopped"),
    Case("expendable", "zeroed", "lone", "killed"),
    Case("ledger", "flipped", "one-of-three", "stopped"),
    Case("catalog", "older", "all-three", "stopped"),
    Case("index", "flipped", "lone", "stopped"),
]
CASES = list(all_cases()) if os.environ.get("DAMAGE_CASES") == "all" else SAMPLE
RESTORE_CASES = [
    Case("metadata-copy", kind, place, "stopped") for place in DISK_SCOPES for kind in KINDS
    if CASES is not SAMPLE or kind == "flipped"
]


@pytest.fixture(scope="module")
def templates(tmp_path_factory: pytest.TempPathFactory) -> Templates:
    built: dict[tuple[int, int], Template] = {}

    def get(place: str, may_be_a_copy: bool) -> Template:
        shape = (1, 3) if place in DISK_SCOPES else (1, 0) if place == "lone" else (3, 0)
        if shape not in built or (built[shape].looks_copied and not may_be_a_copy):
            built[shape] = Template(tmp_path_factory.mktemp("damage"), *shape)
        return built[shape]

    return get


def named_files(paths: list[Path], nodes: list[Node], disks: list[Path]) -> Iterator[tuple[str, Path]]:
    """Yield the files of these nodes and disks, each with the name that patterns are matched against."""
    for prefix, folder in [*(("", node.data_dir) for node in nodes), *((DISK, disk) for disk in disks)]:
        yield from ((f"{prefix}{path.relative_to(folder)}", path) for path in paths if path.is_relative_to(folder))


@pytest.mark.parametrize("places", [SCOPES, pytest.param(DISK_SCOPES, marks=pytest.mark.slow)], ids=["nodes", "disks"])
@pytest.mark.timeout(900)  # it builds the templates
def test_file_groups_cover_the_data_directory(places: tuple[str, ...], templates: Templates) -> None:
    real = {
        name for template in (templates(place, True) for place in places) for files in template.current.values()
        for name, _ in named_files(list(files), template.cluster.nodes, template.disks)
    }
    known = [*(it for row in FILE_GROUPS.values() for it in row.patterns), *WITHOUT_CONTENT, *DURING_A_REBUILD]
    known += ONLY_COMPARED
    assert [name for name in {*real, *documented_files()} if not any(fnmatch(name, it) for it in known)] == []
    patterns = [pattern for row in FILE_GROUPS.values() if {*row.places} & {*places} for pattern in row.patterns]
    unused = {pattern for pattern in patterns if not any(fnmatch(name, pattern) for name in real)}
    assert unused <= {"superseded/*"}  # created by its own cases


def documented_files() -> Iterator[str]:
    for heading, prefix in (("## What is in it", ""), ("## A disk", DISK)):
        table = (ROOT / "docs/internals/STORE.md").read_text().split(heading)[1].split("\n#")[0]
        for cell in re.findall(r"^\| (`.*?) \|", table, re.MULTILINE):
            names = re.findall(r"`([^`]+)`", cell)
            yield from (prefix + (names[0] + name if name.startswith("-") else name) for name in names)


@pytest.mark.parametrize("case", CASES, ids=str)
def test_damage(case: Case, templates: Templates) -> None:
    template = templates(case.place, case.row == "format")
    template.restore(case.stop)
    rng = random.Random(f"{case} {os.environ.get('DAMAGE_SEED', '')}")
    # The first node has no seeds, so it depends most on its files.
    victims = template.cluster.nodes if case.place == "all-three" else template.cluster.nodes[:1]
    if not apply_damage(template, case, victims, rng):
        pytest.skip("no older copy differs")
    template.age_blocks()
    before = template.count_replicas()
    try:
        observe(template, case, rng.choice(victims))
    finally:
        template.cluster.close()
        for node in template.cluster:
            print(f"--- {node.name}\n{node.log()[-6000:]}")
    assert not before - template.count_replicas(), "wanted blocks were deleted"


@pytest.mark.parametrize("names", [["members.jsonl"], ["members.jsonl", "members.copy"]], ids=["one", "both"])
def test_lost_member_list_does_not_make_a_lone_node(names: list[str], templates: Templates) -> None:
    """The first node has no seeds, and no other node is running that could contact it."""
    template = templates("all-three", True)
    template.restore("stopped")
    node = template.cluster[0]
    for name in names:
        (node.data_dir / name).unlink()
    try:
        for _ in range(2):  # the second start checks the state that the first one saved
            node.start()
            assert len(node.states()) == 3 or "any seed" in str(node.status()["reasons"])
            assert node.stop() == 0
    finally:
        node.kill()


@pytest.mark.slow
@pytest.mark.parametrize("case", RESTORE_CASES, ids=str)
def test_restore_from_a_damaged_copy(case: Case, templates: Templates) -> None:
    """`data_dir` is lost too. One intact copy is enough, and without one no data directory appears."""
    template = templates(case.place, True)
    template.restore(case.stop)
    node = template.cluster[0]
    apply_damage(template, case, [], random.Random(f"{case} {os.environ.get('DAMAGE_SEED', '')}"))
    before = template.count_replicas()
    lose_data_dir(node)
    done = command(node, "restore")
    if case.place == "all-disks" and case.kind != "older":
        assert done.returncode and "Traceback" not in done.stderr and not (node.data_dir / "format").exists()
        assert command(node).returncode == errors.Unready.exit_code
        return
    assert done.returncode == 0, done.stderr
    with template.cluster, Client(str(node.control)) as client:
        client.gc()
        status = node.status()
        if case.place == "all-disks":
            # The older state has names that were removed since, and their blocks may have been collected.
            assert status["verdict"] in ("at-risk", "lost")
            assert status["health"]["lost_blocks"] <= len(template.content.garbage)
            assert b"".join(client.read("stored-first")) == template.content.pins["stored-first"]
        else:
            assert status["verdict"] == "at-risk"
            node.cli("ledger", "accept-loss")
            assert template.content.read_all(node, with_s3=False) == []
    assert not before - template.count_replicas(), "wanted blocks were deleted"


def apply_damage(template: Template, case: Case, victims: list[Node], rng: random.Random) -> bool:
    done = []
    if case.row == "superseded":
        template.add_superseded(victims)
    disks = template.disks[:1] if case.place == "one-disk" else template.disks
    for name, path in named_files(template.files(), victims, disks):
        if not any(fnmatch(name, pattern) for pattern in FILE_GROUPS[case.row].patterns):
            continue
        if case.row != "blocks" or path.name in template.content.targets:
            older = template.older[case.stop].get(path)
            done.append(damage(path, case.kind, older.data if older else None, rng))
    print(*filter(None, done), sep="\n")
    assert any(done) or case.kind == "older"
    return any(done)


def observe(template: Template, case: Case, gateway: Node) -> None:
    """Start the nodes and use them. Only one is read through S3, because each gateway is another process to start."""
    must_recover = case.place in FILE_GROUPS[case.row].recovers
    nodes = start(template)
    assert len(nodes) == len(template.cluster.nodes) or not must_recover, "a node does not start"

    def use(node: Node) -> list[str]:
        failures = template.content.read_all(node, node is gateway)
        with Client(str(node.control)) as client:
            if case.row.endswith("blocks"):
                client.scrub()
            client.gc()
        return failures

    def check_verdict(node: Node, failures: list[str]) -> None:
        """Check the verdict after every node's first audit; no node is healthy before that."""
        status = {}

        def is_settled() -> bool:
            status.update(node.status())
            if case.row.endswith("blocks"):
                accept_failing_disks(node, status["reasons"])
            if status["verdict"] != "healthy":
                return not must_recover and status["audit"]["is_current"]
            if failures:
                failures[:] = template.content.read_all(node, node is gateway)
            return not failures and (not must_recover or collects_garbage(template, node))

        try:
            wait_until(is_settled, WAIT_S, "recovery" if must_recover else "healthy only if everything can be read")
        finally:
            print(f"{node.name} is {status.get('verdict')}: {status.get('reasons')}; errors: {failures}")

    with ThreadPoolExecutor(len(template.cluster.nodes)) as threads:
        list(threads.map(check_verdict, nodes, list(threads.map(use, nodes))))
    if must_recover:
        assert template.content.read_all(gateway, with_s3=True) == []
        for disk in template.disks:
            wait_until(functools.partial(has_intact_copy, gateway, disk), WAIT_S, "an intact copy of the metadata")


def accept_failing_disks(node: Node, reasons: list[str]) -> None:
    """Damage to one pack can hit so many blocks that the disk counts as failing. Do what `status` then advises."""
    for path in re.findall(rf"the disk (\S+) of {node.name} \([^)]*\) is failing: \d+ of its blocks", str(reasons)):
        node.cli("disk", "accept", path)


def has_intact_copy(node: Node, disk: Path) -> bool:
    manifest = max(read_manifests(str(disk)).values(), key=lambda it: it.sequence, default=None)
    try:
        for entry in manifest.files.values() if manifest else ():
            list(read_entry(str(disk), entry))
    except OSError:
        return False
    return is_copied(node, disk)


def collects_garbage(template: Template, node: Node) -> bool:
    if template.has_garbage(node):
        with Client(str(node.control)) as client:
            client.gc()
    return not template.has_garbage(node)


def start(template: Template) -> list[Node]:
    """Start all nodes and return those that run. The others must have exited with a clear error."""
    cluster = template.cluster
    for node in cluster:
        node.start(wait=False)
    wait_until(lambda: all(node.sees_alive() for node in cluster.running()), WAIT_S, "all answer or have ended")
    for node in cluster:
        if node not in cluster.running():
            assert node.stop() not in (0, errors.InternalError.exit_code) and "Traceback" not in node.log()
    return cluster.running()
