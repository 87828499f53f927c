"""Runs the commands in the documentation against real nodes."""

import contextlib
import hashlib
import random
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import CLI, ROOT, Cluster, free_port, wait_until
from p2pfs.admin.verbs import SETTINGS
from p2pfs.disks.datadir import TEMP_SUFFIX
from tests.cluster.operations.documented_commands import clean_environment, code_blocks, shell
from tests.doc_pages import cells, read_page, section

RECOVER = ROOT / "docs" / "recover.py"
ONE_MIB = 1024 * 1024

pytestmark = pytest.mark.trouble


# --- README.md ---------------------------------------------------------------------------------------

@contextlib.contextmanager
def started(command: str, folder: Path, **environment: str) -> Iterator[None]:
    """Run a command in the background during the `with` block. It must exit with 0 on SIGTERM."""
    with (folder / "nodes.log").open("ab") as log:
        node = subprocess.Popen(["sh", "-c", f"exec {command}"], cwd=folder, env=clean_environment(**environment),
                                stdout=log, stderr=log)
    try:
        yield
        node.send_signal(signal.SIGTERM)
        assert node.wait(60) == 0
    finally:
        node.kill()
        node.wait()


def test_a_cluster_in_five_minutes(tmp_path: Path) -> None:
    # Simulate two machines with separate home directories. Only the addresses differ from the README.
    first, second, anywhere = code_blocks((ROOT / "README.md").read_text().partition("## A cluster in five")[2], "sh")[
        :3
    ]
    (tmp_path / "movie.mkv").write_bytes(random.randbytes(3 * ONE_MIB))
    ports = {f"10.0.0.{number}:4801": f"127.0.0.1:{free_port()}" for number in (1, 2)}

    def localize(text: str) -> str:
        for page_address, address in ports.items():
            text = text.replace(page_address, address)
        return text

    gateways = dict.fromkeys(("P2PFS_GATEWAY_LISTEN", "P2PFS_S3_LISTEN"), "127.0.0.1:0")  # each machine has its own
    homes = {name: {"XDG_DATA_HOME": str(tmp_path / name), **gateways} for name in ("1", "2")}
    sockets = [tmp_path / name / "p2pfs" / "control.sock" for name in homes]
    workdirs = [tmp_path / "place-1", tmp_path / "place-2"]
    for workdir in workdirs:
        workdir.mkdir()
    init, start = localize(first).strip().splitlines()
    (token,) = re.findall(r"p2pfs-join-\w+", shell(init, workdirs[0], **homes["1"]))
    join, start_next = localize(second).strip().splitlines()
    with started(start, workdirs[0], **homes["1"]):
        wait_until(sockets[0].exists, 60, "the first one listens")
        shell(f"echo {token} | {join}", workdirs[1], **homes["2"])
        with started(start_next, workdirs[1], **homes["2"]):
            run_user_commands(anywhere, tmp_path, homes, sockets)
            run_laptop_commands(localize((ROOT / "README.md").read_text()), tmp_path, homes["1"])


def run_laptop_commands(readme: str, tmp_path: Path, node_home: dict[str, str]) -> None:
    """`pickle` stands in for torch, and a file object for pandas; tests/cluster/python has the real libraries."""
    grant, export = (re.search(rf"`({it} .*?)`", readme)[1] for it in ("p2pfs-cli grant", "export"))
    shell(grant, tmp_path, **node_home)
    (tmp_path / "corpus").mkdir()
    (tmp_path / "corpus/part").write_text("rows")
    (tmp_path / "example.py").write_text("\n".join([
        "import fsspec, p2pfs, pickle, types",
        "torch, model = types.SimpleNamespace(save=pickle.dump), [1, 2]",
        "pandas = types.SimpleNamespace(read_parquet=lambda url: fsspec.open(f'{url}/part').open().read())",
        example := code_blocks(readme, "python")[0],
        "assert table == b'rows' and pickle.load(p2pfs.Client().open('nlp/model.pt')) == model",
    ]))
    store = example.rpartition("after: ")[2].strip().replace("DIR", "corpus")
    shell(f"{export}; {store} && python example.py", tmp_path, HOME=str(tmp_path))


def run_user_commands(anywhere: str, tmp_path: Path, homes: dict[str, dict[str, str]], sockets: list[Path]) -> None:
    """Run the README's client commands against the two nodes."""
    for socket in sockets:
        wait_until(socket.exists, 60, f"{socket} is there")
    store, get, status = anywhere.strip().splitlines()
    wait_until(lambda: shell("p2pfs-cli peers", tmp_path, **homes["1"]).count(" alive ") == 2, 60, "both are alive")
    assert re.fullmatch(r"b\w{58}  movie\.mkv\n", shell(store, tmp_path, **homes["1"]))
    shell(get, tmp_path, **homes["2"])
    assert (tmp_path / "copy.mkv").read_bytes() == (tmp_path / "movie.mkv").read_bytes()
    status_command = f"{status.partition('#')[0]} || true"
    wait_until(lambda: shell(status_command, tmp_path, **homes["2"]).startswith("healthy"), 60, "all is well")


def test_the_python_example_runs(cluster: Cluster, tmp_path: Path) -> None:
    node = cluster[0]
    (tmp_path / "model.bin").write_bytes(random.randbytes(2 * ONE_MIB))
    example = code_blocks(read_page("SCRIPTING.md"), "python")[0]  # tests/cluster/python runs the others
    (tmp_path / "example.py").write_text(f"{example}\nassert tail == open('model.bin', 'rb').read()[-1024:]\n")
    shell("python example.py", tmp_path, P2PFS_NODE=str(node.control))
    assert (tmp_path / "copy.bin").read_bytes() == (tmp_path / "model.bin").read_bytes()


# --- docs/S3.md ----------------------------------------------------------------------------------------

def test_the_first_five_minutes_with_s3(tmp_path: Path) -> None:
    """Run the p2pfs commands of that section. `test_s3_clients.py` covers the S3 clients."""
    start, keys = (code_blocks(section("S3.md", title), "sh")[0] for title in ("Try it", "Make an access key"))
    ports = {f"P2PFS_{name}_LISTEN": f"127.0.0.1:{free_port()}" for name in ("NODE", "S3", "GATEWAY")}
    (tmp_path / "a.jpg").write_bytes(random.randbytes(ONE_MIB))
    names = re.findall(r"(?m)^- `([^`]+)`", section("S3.md", "Work with buckets"))
    listed = "p2pfs-cli ls s3://photos/2024/"
    assert listed in names
    log = tmp_path / "nodes.log"
    for is_first in (True, False):
        log.write_bytes(b"")
        with started(start.partition("#")[0], tmp_path, P2PFS_S3_BUCKETS="photos", **ports):
            wait_until(lambda: "AWS_ACCESS_KEY_ID=" in log.read_text(), 60, "it prints a key")
            assert ("AWS_SECRET_ACCESS_KEY=" in log.read_text()) is is_first
            node = {"P2PFS_NODE": "p2pfs/control.sock"}
            if not is_first:
                assert shell(listed, tmp_path, **node).endswith("  2024/a.jpg\n"), "it is the node that was there"
                continue
            assert shell(keys, tmp_path, **node).count("AWS_SECRET_ACCESS_KEY=") == 4
            shell("p2pfs-cli store a.jpg --name=s3://photos/2024/a.jpg", tmp_path, **node)
            for command in names:
                shell(command.replace("get", "cat") + " >/dev/null", tmp_path, **node)
            shell("p2pfs-cli store a.jpg --name=s3://photos/2024/a.jpg", tmp_path, **node)


def test_apply_recipe(tmp_path: Path) -> None:
    text = section("S3.md", "Create buckets and keys from a file")
    (tmp_path / "buckets.ini").write_text(*code_blocks(text, "ini"))
    with Cluster(tmp_path, 1) as (node,):
        shell(*code_blocks(text, "sh"), tmp_path, P2PFS_NODE=str(node.control))
        assert [(it["access_key"], it["bucket"]) for it in node.json("s3", "key", "ls")] == [("log-writer", "logs")]
    assert [it for names in SETTINGS.values() for it in names if not re.search(f"`{it}(_file)?`", text)] == []


# --- docs/MONITORING.md ------------------------------------------------------------------------------

def test_every_status_field_is_documented(cluster: Cluster) -> None:
    rows = cells(section("OUTPUT.md", "Status").partition("\n### ")[0])
    listed = [name for row in rows for name in re.findall(r"`(\w+)`", row[1])]
    assert sorted(listed) == sorted(cluster[0].json("status", check=False)[0])


def test_metrics_textfile_recipe(cluster: Cluster, tmp_path: Path) -> None:
    (command,) = code_blocks(section("MONITORING.md", "Export metrics"), "sh")
    shell(command, tmp_path, P2PFS_NODE=str(cluster[0].control))
    written = (tmp_path / "p2pfs.prom").read_text()
    names = re.findall(r"`(p2pfs_\w*[a-z])\b", read_page("METRICS.md"))
    for name in names:
        assert f"# TYPE {name} " in written, name


def test_mirror_recipe(tmp_path: Path) -> None:
    grant, add = code_blocks(section("MIRROR.md", "Set it up"), "sh")
    versions = [("notes", "first"), ("notes", "second"), ("it's $a b", "first")]
    with Cluster(tmp_path / "old", 1) as (old,), Cluster(tmp_path / "new", 1) as (new,):
        for name, text in versions:
            (tmp_path / "file").write_text(text)
            old.cli("store", f"--name={name}", str(tmp_path / "file"))
        shell(grant, tmp_path, P2PFS_NODE=str(old.control))
        shell(re.sub(r"\w\.example:4801", old.address, add), tmp_path, P2PFS_NODE=str(new.control))
        new.cli("mirror", "promote", "home")
        assert sorted(row["name"] for row in new.json("ls")) == sorted(name for name, _ in versions)
        for name, text in dict(versions).items():
            assert shell('p2pfs-cli cat "$NAME"', tmp_path, P2PFS_NODE=str(new.control), NAME=name) == text


@pytest.mark.slow
def test_dead_node_runbook(tmp_path: Path) -> None:
    file = tmp_path / "f.bin"
    file.write_bytes(random.randbytes(8 * ONE_MIB))
    with Cluster(tmp_path, 3, cluster__replicas="2") as nodes:
        a, b, c = nodes
        before = a.json("store", str(file))[0]
        c.kill()
        wait_until(lambda: a.states()["node-c"] == "dead", 60, "node-c is dead")
        below = a.json("explain", "f.bin", check=False)[-1]["below_wanted"]
        again = a.json("store", str(file))[0]
        assert (again["cid"], again["new_blocks"]) == (before["cid"], below)
        assert a.json("explain", "f.bin")[-1]["below_wanted"] == 0
        a.cli("forget", "node-c")
        wait_until(lambda: a.states() == b.states() == {"node-a": "alive", "node-b": "alive"}, 60, "it is struck")
        wait_until(lambda: a.json("status", check=False)[0]["verdict"] == "healthy", 60, "all is well")


def test_secret_rotation_runbook(tmp_path: Path) -> None:
    old, new = "1" * 64, "2" * 64
    nodes = Cluster(tmp_path, 2, cluster__replicas="2")
    for node in nodes:
        del node.options["cluster.secret"]
        node.options["cluster.secret_file"] = str(tmp_path / f"{node.name}.secret")
    client = tmp_path / "client"

    def write(number: int, *lines: str) -> None:
        path = tmp_path / f"{nodes[number].name}.secret"
        path.touch(0o600)
        path.write_text("".join(f"{line}\n" for line in lines))

    def step(*lines: str, authorities: int) -> None:
        for number, node in enumerate(nodes):
            write(number, *lines)
            before = (node.data_dir / "tls" / "cert.pem").read_bytes()
            node.signal(signal.SIGHUP)
            ca = node.data_dir / "tls" / "ca.pem"
            wait_until(lambda ca=ca: ca.read_text().count("BEGIN") == authorities, 60, "authorities are exchanged")
            cert = node.data_dir / "tls" / "cert.pem"
            wait_until(lambda cert=cert, before=before: cert.read_bytes() != before, 60, "a new certificate")
            file = tmp_path / f"{len(list(tmp_path.glob('*.bin')))}.bin"
            file.write_bytes(random.randbytes(1000))
            assert nodes[0].json("store", str(file))[0]["replicas"] == 2

    def remote() -> int:
        return subprocess.run([sys.executable, str(CLI), f"--node={nodes[1].address}", f"--tls-dir={client}", "ls"],
                              capture_output=True, check=False, timeout=60).returncode

    def copy_client() -> None:
        shutil.copytree(nodes[0].data_dir / "client", client, dirs_exist_ok=True)

    for number in (0, 1):
        write(number, old)
    with nodes:
        copy_client()
        assert remote() == 0
        step(old, new, authorities=2)
        assert remote() == 0
        copy_client()
        step(new, old, authorities=2)
        assert remote() == 0  # a client directory copied during the rotation trusts both CAs
        stale = tmp_path / "stale"
        shutil.copytree(client, stale)
        copy_client()
        step(new, authorities=1)
        assert remote() == 0
        shutil.rmtree(client)
        stale.rename(client)
        wait_until(lambda: remote() == 9, 60, "the old secret's client is refused")
        nodes[1].stop()
        write(1, old)
        with pytest.raises(RuntimeError, match="belongs to another cluster"):
            nodes[1].start()
        assert nodes[1].process is not None and nodes[1].process.wait(60) == 9


# --- docs/internals/STORE.md -------------------------------------------------------------------------

def test_data_directory_is_readable_without_p2pfs(tmp_path: Path) -> None:
    big = tmp_path / "big.bin"
    big.write_bytes(random.randbytes(3 * ONE_MIB + 5))
    tree = tmp_path / "tree"
    (tree / "deep").mkdir(parents=True)
    for number in range(3):
        (tree / f"{number}.txt").write_text(f"file {number}\n")
    with Cluster(tmp_path, 2, cluster__replicas="1", cluster__write_quorum="1") as nodes:
        data_dirs = [node.data_dir for node in nodes]
        stored = {"big": [big], "blake": ["--hash=blake3", big], "cut": ["--chunker=fastcdc-1MiB", big], "tree": [tree]}
        roots = {name: nodes[0].json("store", f"--name={name}", *map(str, args))[0]["cid"]
                 for name, args in stored.items()}
        (shared := tmp_path / "shared.bin").write_bytes(random.randbytes(ONE_MIB))
        nodes[0].json("store", "--replicas=2", str(shared))  # either node may have none of the other SHA-256 leaves
        nodes[0].kill()  # the data must be readable after a crash, too
        assert nodes[1].stop() == 0

    def recover(name: str, *folders: Path) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run([sys.executable, str(RECOVER), roots[name], *map(str, folders)],
                              capture_output=True, check=False, timeout=60)

    for name in ("big", "blake", "cut"):
        assert recover(name, *data_dirs).stdout == big.read_bytes(), name
    lines = recover("tree", *data_dirs).stdout.decode().splitlines()
    assert [line.split()[1] for line in lines] == ["0.txt", "1.txt", "2.txt", "deep"]
    assert recover("big", tmp_path / "nothing").returncode == 1

    check = code_blocks(section("STORE.md", "Blocks"), "sh")[0].splitlines()
    for folder in data_dirs:
        assert shell("\n".join(check[:2]), tmp_path, DATA_DIR=str(folder)) == ""
    digest = shell(code_blocks(section("STORE.md", "Blocks"), "sh")[1], tmp_path, CID=roots["big"]).strip()
    (branch,) = (it for it in block_copies(data_dirs[0]) if it.name == digest)
    to_cid = code_blocks(section("STORE.md", "Recovery"), "sh")[1]
    assert shell(to_cid, tmp_path, DIGEST=digest).strip() == roots["big"]
    pinned = shell(code_blocks(section("STORE.md", "Catalog"), "sh")[0], tmp_path, DATA_DIR=str(data_dirs[1]))
    assert all(root in pinned for root in roots.values())

    (leaf,) = (it for it in block_copies(data_dirs[0]) if it.name == hashlib.sha256(shared.read_bytes()).hexdigest())
    leaf.flip_bit()
    with pytest.raises(AssertionError, match=leaf.name):
        shell("\n".join(check[:2]), tmp_path, DATA_DIR=str(data_dirs[0]))
    leaf.flip_bit(), branch.flip_bit()
    assert recover("big", data_dirs[0], data_dirs[1]).stdout == big.read_bytes()  # uses the branch's other replica
    assert f"bad copy: {digest} in {branch.path}" in recover("big", data_dirs[0]).stderr.decode()


def test_every_file_of_a_data_directory_is_explained(tmp_path: Path) -> None:
    explained = {name.split("/")[0] for row in cells(section("STORE.md", "What is in it"))
                 for name in re.findall(r"`([^`]+)`", row[0])}
    with Cluster(tmp_path, 1) as nodes:
        node = nodes[0]
        node.stop()
        node.start()
        found = {path.name.removesuffix(TEMP_SUFFIX) for path in node.data_dir.iterdir()}
        node.stop()
        found |= {path.name for path in node.data_dir.iterdir()}
    found = {re.sub(r"^(catalog|ledger)\.sqlite-", "-", name) for name in found}
    assert found <= explained, found - explained
    assert explained - found <= {
        "own-secret", "own-secret.copy", "invitations", "revoked", "revoked.copy", "scrub", "catalog.accept-loss",
        "catalog-dropped-1750000000000.jsonl", "ledger.jsonl", "ledger.sqlite.reserve", "ledger.sqlite.new",
        "superseded", "disks.json", "starts.jsonl", "settings.json", "master-keys", "master-keys.copy",
        "webhook-NAME.token", "capacity.jsonl", "history.jsonl", "packs", "recent", "drives.json", "failing.json",
        "recovery-secret", "restored-kit", "root-key", "without-ledger", "grants.jsonl",
    }
