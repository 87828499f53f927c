"""What programs got from a release, they still get: exit codes and nested JSON fields.

The same session runs with the release's node and commands, with those of this tree, and with one of each.
"""

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.checkout import LAST_RELEASE, checkout, is_in_history
from devtools.harness.cluster import ROOT, clean_environment
from devtools.harness.s3 import make_key
from p2pfs import Client
from tests.cluster.encryption.sse_requests import ENCRYPTION, rule
from tests.released.mixed import WAIT_S, MixedCluster, s3, served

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
du; store --name=folder/tree tree; ls folder/; cp tree s3://bucket/copy/
"""

pytestmark = pytest.mark.slow


def fields(value: Any, path: str = "") -> Iterator[str]:
    for name, item in value.items() if isinstance(value, dict) else ():
        yield f"{path}.{name}"
        yield from fields(item, f"{path}.{name}")
    for item in value if isinstance(value, list) else ():
        yield from fields(item, f"{path}[]")


def session(tree: Path, folder: Path, node_tree: Path | None = None) -> set[str]:
    """Return the exit code and the fields of each command of `tree`, which by default runs the node too."""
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

    cluster = MixedCluster(folder, 1, node_tree or tree)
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
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if not is_in_history(LAST_RELEASE):
        pytest.skip(f"git has no commit {LAST_RELEASE}")
    return checkout(LAST_RELEASE, tmp_path_factory.mktemp("release") / "tree")


@pytest.fixture(scope="module")
def released(release: Path, tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    return session(release, tmp_path_factory.mktemp("old"))


def test_an_update_fetches_only_changes_from_a_node_of_the_release(release: Path, tmp_path: Path) -> None:
    old, leaf_bytes = random.Random(0).randbytes(3 << 20), 1 << 20
    (tmp_path / "copy").write_bytes(old)
    (tmp_path / "file").write_bytes(new := bytes(8) + old[8:])
    cluster = MixedCluster(tmp_path, 1, release)
    (node,) = cluster
    node.options |= {"cluster.replicas": "1", "cluster.write_quorum": "1"}
    with cluster:
        node.cli("store", str(tmp_path / "file"))
        node.cli("grant", "--role=read", "--expires=1h", f"--output={tmp_path / 'tls'}", "tester")
        with Client(node.address, tls_dir=tmp_path / "tls") as remote:
            assert remote.get("file", tmp_path / "copy", update=True).fetched_bytes < leaf_bytes // 10
    assert (tmp_path / "copy").read_bytes() == new


def test_commands_keep_their_exit_codes_and_fields(released: set[str], tmp_path: Path) -> None:
    assert not (lost := sorted(released - session(ROOT, tmp_path))), "\n".join(lost)


def test_the_commands_of_the_release_work_with_this_node(release: Path, released: set[str], tmp_path: Path) -> None:
    assert not released - session(release, tmp_path, ROOT)


def test_these_commands_work_with_a_node_of_the_release(release: Path, released: set[str], tmp_path: Path) -> None:
    assert not released - session(ROOT, tmp_path, release)


@pytest.mark.parametrize("is_client_old", [True, False])
def test_objects_are_stored_across_releases(release: Path, tmp_path: Path, is_client_old: bool) -> None:
    """A client of 0.10.0 sends OBJECT for the plain bucket, and OBJECTWITHKEY for the encrypted one."""
    client, server = (release, ROOT) if is_client_old else (ROOT, release)
    (path := tmp_path / "file").write_bytes(content := random.Random(0).randbytes(100_000))
    path.chmod(0o644)  # a private file takes another verb
    cluster = MixedCluster(tmp_path, 1, server)
    (node,) = cluster
    node.options |= {"cluster.replicas": "1", "cluster.write_quorum": "1"}
    with cluster:
        make_key(node.control)
        assert s3(node)("PUT", "/plain").status == s3(node)("PUT", "/encrypted").status == 200
        assert s3(node)("PUT", "/encrypted", rule("<SSEAlgorithm>AES256</SSEAlgorithm>"), ENCRYPTION).status == 200
        for bucket in ("plain", "encrypted"):
            command = [sys.executable, client / "bin/p2pfs-cli", f"--node={node.control}", "store"]
            subprocess.run([*command, f"--name=s3://{bucket}/", path], timeout=WAIT_S, check=True)
            assert s3(node)("GET", f"/{bucket}/file").body == content
        sent = served(node) & {"OBJECT", "OBJECTWITHKEY", "LINKOBJECT"}
        assert sent == ({"OBJECT", "OBJECTWITHKEY"} if is_client_old else {"LINKOBJECT"})


@pytest.mark.parametrize("is_client_old", [True, False])
def test_share_links_work_across_releases(release: Path, tmp_path: Path, is_client_old: bool) -> None:
    client, server = (release, ROOT) if is_client_old else (ROOT, release)
    (tmp_path / "tree/sub").mkdir(parents=True)
    files = {"empty": b"", "sub/small": b"small", "large": bytes(range(256)) * 5000}
    for name, data in files.items():
        (tmp_path / "tree" / name).write_bytes(data)

    def cli(*words: str) -> bytes:
        command = [sys.executable, str(client / "bin/p2pfs-cli"), f"--node={node.control}", "--json", *words]
        environment = clean_environment() | {"PYTHONPATH": str(client), "XDG_CACHE_HOME": str(tmp_path / "cache")}
        return subprocess.check_output(command, cwd=tmp_path, env=environment, timeout=WAIT_S)

    cluster = MixedCluster(tmp_path, 1, server)
    (node,) = cluster
    node.options |= {"cluster.replicas": "1", "cluster.write_quorum": "1", "gateway.listen": "127.0.0.1:0"}
    with cluster:
        cli("store", "--name=tree", "tree")
        cli("get", link := json.loads(cli("share", "tree"))["url"], "got")
        (tmp_path / "got/large").write_bytes(files["large"][:-1])
        assert json.loads(cli("get", "--update", link, "got"))["same"] == 2
    assert {name: (tmp_path / "got" / name).read_bytes() for name in files} == files
