"""Tests which CLI commands each client role may run on a real node, and the errors for the others."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.cluster import CLI, ROOT, Cluster, Node, run, wait_until
from p2pfs import errors


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    folder = tmp_path_factory.mktemp("roles")
    with Cluster(folder, 1, cluster__replicas="1", cluster__write_quorum="1") as cluster:
        (folder / "file").write_bytes(b"hello")
        cluster[0].cli("store", "--name=kept", str(folder / "file"))
        yield cluster[0]


@pytest.fixture(scope="module")
def folders(node: Node) -> dict[str, Path]:
    """A directory for --tls-dir for each role."""
    for role in ("read", "store", "admin"):
        node.cli("grant", f"--role={role}", "--expires=1h", f"--output={node.folder / role}", role)
    return {role: node.folder / role for role in ("read", "store", "admin")}


def remote(node: Node, folder: Path, *args: str) -> subprocess.CompletedProcess[str]:
    """Run the CLI over TLS."""
    return run(CLI, f"--node={node.address}", f"--tls-dir={folder}", *args, timeout=120)


VERBS: dict[str, tuple[str, int]] = {
    "ls": ("read", 0), "cat kept": ("read", 0), "stat kept": ("read", 0), "peers": ("read", 0), "status": ("read", 0),
    "explain kept": ("read", 0), "export kept -o -": ("read", 0), "get kept -o -": ("read", 0),
    "store --name=more FILE": ("store", 0), "restore none": ("store", 3), "import FILE": ("store", 5),
    "rm none": ("admin", 3), "audit": ("admin", 0), "scrub": ("admin", 0), "gc --dry-run": ("admin", 0),
    "ls s3://": ("read", 0), "snapshot none": ("store", 3), "s3 key ls": ("admin", 0),
    "s3 kms ls": ("admin", 0), "s3 kms export OUT": ("admin", 3),
    "s3 mb X": ("store", 2), "s3 rb none": ("store", 3),
    "share ls": ("store", 0), "share none": ("store", 3),
    "drain": ("admin", 8), "forget none": ("admin", 3), "grant --role=read -o OUT x": ("admin", 0),
}
"""The minimum role of each command, and its exit code when it is permitted."""
RANK = ["read", "store", "admin"]


@pytest.mark.parametrize("role", RANK)
@pytest.mark.parametrize("words", VERBS)
def test_each_verb_of_the_command_line_with_each_role(
    node: Node, folders: dict[str, Path], tmp_path: Path, words: str, role: str
) -> None:
    min_role, code = VERBS[words]
    names = {"FILE": str(node.folder / "file"), "OUT": str(tmp_path / "out")}
    if words == "status":  # its exit code is the verdict, which is degraded until the audit has caught up
        wait_until(lambda: node.status()["verdict"] == "healthy", 60, "the node is healthy")
    done = remote(node, folders[role], *(names.get(word, word) for word in words.split()))
    if RANK.index(role) >= RANK.index(min_role):
        assert done.returncode == code, done.stderr
        assert "right" not in done.stderr
    else:
        needed = {"store": "store", "admin": "administer"}[min_role]
        assert done.returncode == errors.Forbidden.exit_code == 9
        assert f"needs the right to {needed}; you may read" in done.stderr


def pinned(node: Node, name: str) -> dict[str, Any]:
    """The pin of that name."""
    rows = map(json.loads, node.cli("ls", "--json").stdout.splitlines())
    return next(row for row in rows if row["name"] == name)


def test_store_role_cannot_reduce_replicas_or_drop_checksum(
    node: Node, folders: dict[str, Path], tmp_path: Path
) -> None:
    file, car = tmp_path / "file", tmp_path / "car"
    file.write_bytes(os.urandom(2_500_000))  # several blocks, so that an import computes no SHA-256
    node.cli("store", "--replicas=3", "--name=dear", str(file))
    before = pinned(node, "dear")
    assert before["replicas"] == 3
    node.cli("export", "dear", "-o", str(car))
    for words in (["store", str(file)], ["import", str(car)]):
        done = remote(node, folders["store"], *words, "--replicas=1", "--name=dear")
        assert done.returncode == 0, done.stderr
        assert pinned(node, "dear") == {**before, "created": pinned(node, "dear")["created"]}
    # an admin may reduce the replicas, and the store role may raise them
    for role, replicas in (("admin", 1), ("store", 2), ("store", 2)):
        assert remote(
            node, folders[role], "store", f"--replicas={replicas}", "--name=dear", str(file)
        ).returncode == 0
        assert pinned(node, "dear")["replicas"] == replicas
    node.cli("rm", "dear")
    assert remote(node, folders["store"], "store", "--replicas=1", "--name=dear", str(file)).returncode == 0
    assert pinned(node, "dear")["replicas"] == 1, "a pin that was removed wants none"


def test_node_client_certificate_has_admin_role(node: Node) -> None:
    assert remote(node, node.data_dir / "client", "scrub").returncode == 0


@pytest.mark.parametrize("wishes", [
    ["--role=root", "x"], ["--role=read", "--expires=1s", "x"], ["--role=read", "--expires=9999d", "x"],
    ["--role=read", "a b"], ["--role=read", "x" * 64], ["--role=read", "a\nb"],
])
def test_invalid_grant_is_a_usage_error(node: Node, tmp_path: Path, wishes: list[str]) -> None:
    done = node.cli("grant", "-o", str(tmp_path / "out"), *wishes, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert not (tmp_path / "out").exists()


def test_a_key_that_others_can_read_is_not_used(node: Node, folders: dict[str, Path], tmp_path: Path) -> None:
    folder = node.folder / "loose"
    subprocess.run(["cp", "-r", str(folders["read"]), str(folder)], check=True)
    (folder / "key.pem").chmod(0o640)
    done = remote(node, folder, "ls")
    assert done.returncode == 2
    command = done.stderr.rpartition(": ")[2].strip()
    assert command == f"chmod 600 {folder / 'key.pem'}"
    subprocess.run(command.split(), check=True)
    assert remote(node, folder, "ls").returncode == 0


def test_own_ca_issues_roles_with_openssl(tmp_path: Path) -> None:
    """Follow the commands in docs/SECURITY.md, and also try a client certificate without an extended key usage."""
    _, _, recipe = (ROOT / "docs/SECURITY.md").read_text().partition("\n## Use your own certificate authority\n")
    commands = recipe.partition("```sh\n")[2].partition("```")[0]
    signs = next(line for line in commands.splitlines() if "-in alice/request.pem" in line)
    for script in (commands, f"cp -r alice old; {signs.replace('-extfile client.use -out alice', '-out old')}"):
        subprocess.run(["sh", "-e", "-c", script], cwd=tmp_path, check=True, capture_output=True)
    own = {f"cluster__tls_{name}": str(tmp_path / f"node-a/{name}.pem") for name in ("ca", "cert", "key")}
    with Cluster(tmp_path, 1, cluster__secret="", **own) as cluster:
        for name in ("alice", "old"):
            assert remote(cluster[0], tmp_path / name, "ls").returncode == 0
        refused = remote(cluster[0], tmp_path / "alice", "gc")
        assert (refused.returncode, "administer" in refused.stderr) == (9, True)
        granted = cluster[0].cli("grant", "--role=store", f"--output={tmp_path / 'bob'}", "bob", check=False)
        assert granted.returncode == 9
        assert "/OU=p2pfs-store/CN=client/UID=bob" in granted.stderr
