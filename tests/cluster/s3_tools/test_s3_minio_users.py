"""OpenTofu and `mc` do their work on three nodes while the Raft leader is killed.

Both must be on PATH; conda-forge packages them as opentofu and minio-client.
"""

import contextlib
import json
import os
import random
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from devtools.harness import raft
from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.s3 import ACCESS, SECRET, make_key
from devtools.harness.webhook import Receiver, names_by_key, receiving
from tests.cluster.s3_tools.s3_clients import MIB, TIMEOUT_S, contents, write_tree

SECRET_TEXT = "a password that only the state holds"
CONFIGURATION = """
terraform {
  backend "s3" {
    bucket       = "state"
    key          = "main.tfstate"
    encrypt      = true
    use_lockfile = true

    use_path_style              = true
    skip_credentials_validation = true
    skip_metadata_api_check     = true
    skip_region_validation      = true
    skip_requesting_account_id  = true
  }
}
variable "password" {}
resource "terraform_data" "slow" {
  input = var.password
  provisioner "local-exec" { command = "touch started && cat release" }
}
output "password" { value = terraform_data.slow.output }
"""

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


class Site(NamedTuple):
    cluster: Cluster
    leader: Node
    followers: list[Node]
    receiver: Receiver
    folder: Path

    def start(self, node: Node, *command: str | Path) -> subprocess.Popen[bytes]:
        """Start a client of this node, with no other endpoint or credentials in reach."""
        address = node.options["s3.listen"]
        environment = {
            "PATH": os.environ["PATH"], "HOME": str(self.folder), "AWS_ENDPOINT_URL": f"http://{address}",
            "AWS_ACCESS_KEY_ID": ACCESS, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_REGION": "p2pfs",
            "AWS_EC2_METADATA_DISABLED": "true", "CHECKPOINT_DISABLE": "1", "TF_VAR_password": SECRET_TEXT,
            "TF_INPUT": "0", "MC_UPDATE": "off", "MC_HOST_n": f"http://{ACCESS}:{SECRET}@{address}",
        }
        return subprocess.Popen(
            list(map(str, command)), env=environment, cwd=self.folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    def run(self, node: Node, *command: str | Path) -> bytes:
        return finish(self.start(node, *command))

    def files_with(self, plaintext: bytes) -> list[Path]:
        def holds_it(path: Path) -> bool:
            with contextlib.suppress(FileNotFoundError):
                return path.is_file() and plaintext in path.read_bytes()
            return False

        return [path for node in self.cluster for path in node.data_dir.rglob("*") if holds_it(path)]


def finish(client: subprocess.Popen[bytes], rest: bytes = b"") -> bytes:
    try:
        output, messages = client.communicate(rest, TIMEOUT_S)
    finally:
        client.kill()
    assert client.returncode == 0, (output + messages).decode(errors="replace")[-4000:]
    return output


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    cluster, folder = raft.with_s3(tmp_path, 3), tmp_path / "user"
    folder.mkdir()
    with receiving() as receiver:
        for node in cluster:
            node.options["s3.webhooks"] = f"hook {receiver.url}"
        with cluster:
            make_key(cluster[0].control)
            raft.await_voters(cluster, 3)
            leader = raft.leader(cluster)
            yield Site(cluster, leader, [it for it in cluster if it is not leader], receiver, folder)


@pytest.mark.skipif(not shutil.which("tofu"), reason="tofu is not on PATH")
def test_opentofu_keeps_an_encrypted_state(site: Site) -> None:
    first, second = site.followers
    raft.s3(first)("PUT", "/state")
    (site.folder / "main.tf").write_text(CONFIGURATION)
    os.mkfifo(site.folder / "release")
    site.run(first, "tofu", "init")

    apply = site.start(first, "tofu", "apply", "-auto-approve")
    try:
        wait_until(lambda: (site.folder / "started").exists() or apply.poll() is not None, 120, "it holds the lock")
        assert apply.poll() is None, finish(apply)
        with pytest.raises(AssertionError, match="Error acquiring the state lock"):
            site.run(second, "tofu", "plan")
        site.leader.kill()
        (site.folder / "release").write_text("go on")
    finally:
        finish(apply)

    assert site.run(second, "tofu", "output", "-raw", "password").decode() == SECRET_TEXT
    site.run(second, "tofu", "plan", "-detailed-exitcode")
    assert raft.s3(second)("HEAD", "/state/main.tfstate").headers["x-amz-server-side-encryption"] == "AES256"
    assert site.files_with(SECRET_TEXT.encode()) == []
    site.leader.start()
    site.run(site.leader, "tofu", "destroy", "-auto-approve")


def test_mc_mirrors_and_pipes_into_an_encrypted_bucket_with_events(site: Site) -> None:
    mc = shutil.which("mcli") or shutil.which("mc")
    if not mc or b"MinIO" not in site.run(site.leader, mc, "--version"):  # Midnight Commander has the same name
        pytest.skip("MinIO's mc is not on PATH")
    first, second = site.followers
    tree, stream = write_tree(site.folder / "tree"), random.Random(1).randbytes(48 * MIB)
    site.run(site.leader, mc, "ready", "n")
    site.run(site.leader, mc, "mb", "n/work")
    site.run(site.leader, mc, "encrypt", "set", "sse-s3", "n/work")
    site.run(site.leader, mc, "event", "add", "n/work", "arn:minio:sqs::hook:webhook", "--event=put")

    pipe = site.start(second, mc, "pipe", "--quiet", "--part-size=16MiB", "n/work/stream")
    mirror = site.start(first, mc, "mirror", "--quiet", "--limit-upload=10MiB", tree, "n/work/tree")
    try:
        pipe.stdin.write(stream[: 24 * MIB])
        site.receiver.wait("work", 3)
        assert mirror.poll() is None
        site.leader.kill()
    finally:
        finish(pipe, stream[24 * MIB :])
        finish(mirror)

    site.run(second, mc, "ready", "n")
    info = json.loads(site.run(second, mc, "encrypt", "info", "--json", "n/work"))
    assert info["encryption"]["algorithm"] == "AES256"
    assert b"arn:minio:sqs::hook:webhook" in site.run(second, mc, "event", "ls", "n/work")
    site.run(second, mc, "mirror", "--quiet", "n/work/tree", "back")
    assert contents(site.folder / "back") == contents(tree)
    assert site.run(first, mc, "cat", "n/work/stream") == stream
    keys = {"stream", *(f"tree/{name}" for name in contents(tree))}
    wait_until(lambda: names_by_key(site.receiver.of("work")).keys() == keys, 60, "every object has an event")
    assert site.files_with(stream[MIB : MIB + 64]) == []
