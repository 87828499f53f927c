"""Runs MinIO's client `mc` against real nodes. It must be on PATH; conda-forge packages it as minio-client."""

import functools
import json
import random
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from devtools.harness import s3
from tests.cluster.s3_tools.s3_clients import MIB, S3Cluster, contents, write_tree

Mc = Callable[..., str]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def mc(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mc]:
    """A function that runs `mc`, with the aliases n0, n1 and n2 for the nodes."""
    program = shutil.which("mcli") or shutil.which("mc")
    # Midnight Commander has the same name.
    if not program or b"MinIO" not in subprocess.run([program, "--version"], capture_output=True, check=False).stdout:
        pytest.skip("MinIO's mc is not on PATH")
    with s3.serving(tmp_path_factory.mktemp("s3")) as (cluster, ports):
        hosts = {f"MC_HOST_n{node}": f"http://{s3.ACCESS}:{s3.SECRET}@127.0.0.1:{port}"
                 for node, port in enumerate(ports)}
        environment = {"MC_CONFIG_DIR": str(tmp_path_factory.mktemp("mc")), "MC_UPDATE": "off", **hosts}
        yield functools.partial(S3Cluster(cluster, ports).run, program, "--quiet", env=environment)


@pytest.mark.parametrize("size", [0, 3, 20 * MIB])
def test_pipe(mc: Mc, tmp_path: Path, size: int) -> None:
    content = random.Random(size).randbytes(size)
    mc("mb", f"n0/pipe-{size}")
    mc("pipe", "--part-size=16MiB", f"n1/pipe-{size}/key", input=content)
    mc("cp", f"n2/pipe-{size}/key", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == content


def test_mirror(mc: Mc, tmp_path: Path) -> None:
    tree = write_tree(tmp_path / "tree")
    mc("mb", "n0/mirror")
    mc("mirror", tree, "n0/mirror/tree")
    shutil.rmtree(tree / "d1")
    mc("mirror", "--remove", tree, "n1/mirror/tree")
    mc("mirror", "n2/mirror/tree", tmp_path / "back")
    assert contents(tmp_path / "back") == contents(tree)
    mc("rb", "--force", "n1/mirror")


@pytest.mark.parametrize("algorithm", ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"])
def test_checksums_of_parts(mc: Mc, tmp_path: Path, algorithm: str) -> None:
    content, bucket = random.Random(0).randbytes(17 * MIB), f"sum-{algorithm.lower()}"
    (tmp_path / "file").write_bytes(content)
    mc("mb", f"n0/{bucket}")
    mc("cp", f"--checksum={algorithm}", tmp_path / "file", f"n1/{bucket}/key")
    assert algorithm in json.loads(mc("stat", "--json", f"n2/{bucket}/key"))["checksum"]
    mc("cp", f"n2/{bucket}/key", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == content


def test_versions_tags_and_locks(mc: Mc, tmp_path: Path) -> None:
    mc("mb", "--with-lock", "n0/locked")
    for text in ("old", "new"):
        (tmp_path / "file").write_text(text)
        mc("cp", "--tags=team=a", "--attr=owner=alice", tmp_path / "file", "n0/locked/key")
    mc("cp", "n1/locked/key", "n1/locked/copy")
    assert json.loads(mc("tag", "list", "--json", "n2/locked/key"))["tagset"] == {"team": "a"}
    assert json.loads(mc("stat", "--json", "n2/locked/copy"))["metadata"]["X-Amz-Meta-Owner"] == "alice"
    mc("legalhold", "set", "n0/locked/copy")
    assert json.loads(mc("legalhold", "info", "--json", "n1/locked/copy"))["legalhold"] == "ON"
    mc("undo", "n1/locked/key")
    assert mc("cat", "n2/locked/key") == "old"


def test_encryption(mc: Mc, tmp_path: Path) -> None:
    content = random.Random(0).randbytes(17 * MIB)
    (tmp_path / "file").write_bytes(content)
    mc("mb", "n0/encrypted")
    mc("cp", "--enc-s3=n1/encrypted", tmp_path / "file", "n1/encrypted/s3")
    mc("cp", "--enc-kms=n2/encrypted=default", tmp_path / "file", "n2/encrypted/kms")
    mc("encrypt", "set", "sse-kms", "default", "n0/encrypted")
    assert "sse-kms" in mc("encrypt", "info", "n1/encrypted")
    mc("encrypt", "set", "sse-s3", "n0/encrypted")
    mc("pipe", "--part-size=16MiB", "n2/encrypted/default", input=content)
    mc("encrypt", "clear", "n1/encrypted")
    mc("cp", tmp_path / "file", "n2/encrypted/plain")
    for key, kind in {"s3": "SSE-S3", "kms": "SSE-KMS", "default": "SSE-S3", "plain": "SSE"}.items():
        assert (kind in mc("stat", f"n0/encrypted/{key}")) == (key != "plain")
        mc("cp", f"n0/encrypted/{key}", tmp_path / key)
        assert (tmp_path / key).read_bytes() == content
