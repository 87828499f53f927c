"""What programs got from a release, they still get: exit codes and nested JSON fields.

The same session runs with the release's node and commands, and with those of this tree.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import ROOT, clean_environment
from devtools.harness.s3 import make_key
from tests.released.mixed import WAIT_S, MixedCluster, s3

RELEASE = "fb999b7c"
TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
COMMANDS = """
store --name=tree tree; id tree; get tree got; get --update tree got; diff tree ./got; ls; ls tree; ls --versions tree
stat tree; explain tree; export --output=tree.car tree; import --name=car tree.car; rm car; ls --removed; restore car
audit --wait; scrub --wait; gc --dry-run; raise; drain --cancel; status; top; df; peers; can-stop; disk ls
share tree; share ls
token --role=read; invite; grant --role=read --output=granted reader; s3 mb other; s3 rb other; s3 key new; s3 key ls
s3 kms new key; s3 kms ls; s3 kms rotate key; s3 kms export keys; s3 kms import keys; s3 quota bucket; s3 parity bucket
ls s3://; ls --versions s3://bucket; stat s3://bucket/a; snapshot bucket
s3 export --metadata-only backup; ledger conflicts
"""

pytestmark = pytest.mark.slow


def fields(value: Any, path: str = "") -> Iterator[str]:
    for name, item in value.items() if isinstance(value, dict) else ():
        yield f"{path}.{name}"
        yield from fields(item, f"{path}.{name}")
    for item in value if isinstance(value, list) else ():
        yield from fields(item, f"{path}[]")


def session(tree: Path, folder: Path) -> set[str]:
    """Return the exit code and the fields of each command."""
    (folder / "tree").mkdir(parents=True)
    (folder / "tree" / "file").write_bytes(b"content")
    found = set()

    def python(*words: str) -> subprocess.CompletedProcess[bytes]:
        environment = clean_environment() | {"PYTHONPATH": str(tree)}
        return subprocess.run([sys.executable, *words], cwd=folder, env=environment, capture_output=True,
                              timeout=WAIT_S, check=False)

    def cli(command: str) -> None:
        done = python(str(tree / "bin/p2pfs-cli"), f"--node={node.control}", "--json", *command.split())
        assert tree == ROOT or done.returncode < 2, (command, done.stderr)
        found.add(f"{command}: exits with {done.returncode}")
        found.update(f"{command}: {it}" for line in done.stdout.splitlines() for it in fields(json.loads(line)))

    cluster = MixedCluster(folder, 1, tree)
    (node,) = cluster
    node.options |= {"cluster.replicas": "1", "cluster.write_quorum": "1"}
    with cluster:
        make_key(node.control)
        assert [s3(node)("PUT", it).status for it in ("/bucket", "/bucket/a")] == [200, 200]
        for command in COMMANDS.strip().replace("\n", "; ").split("; "):
            cli(command)
        assert s3(node)("PUT", "/bucket", TAGS, {"tagging": ""}).status < 300
        cli("s3 import backup")
    return found


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    return session(checkout(RELEASE, tmp_path_factory.mktemp("release") / "tree"), tmp_path_factory.mktemp("old"))


def test_commands_keep_their_exit_codes_and_fields(released: set[str], tmp_path: Path) -> None:
    assert not (lost := sorted(released - session(ROOT, tmp_path))), "\n".join(lost)
