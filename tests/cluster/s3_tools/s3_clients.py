"""Helpers for testing real S3 clients: runs a client against three nodes, and generates files for it to upload."""

import hashlib
import os
import random
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from devtools.harness.cluster import ROOT, Cluster, wait_until
from devtools.harness.s3 import ACCESS, SECRET, S3Client

TIMEOUT_S = 280.0
HOME = ROOT / ".peers" / "s3"
MIB = 1024 * 1024


class S3Cluster:
    """A three-node cluster and the endpoints that clients use to reach it."""

    def __init__(self, cluster: Cluster, ports: list[int]) -> None:
        self.cluster = cluster
        self.ports = ports
        self.urls = [f"http://127.0.0.1:{port}" for port in ports]
        self.client = S3Client(ports)

    def environment(self, node: int = 0, **more: str) -> dict[str, str]:
        """Return the environment for a client of this node. It disables region and key lookups at cloud metadata
        addresses.
        """
        others = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        return {
            **others, "PATH": f"{HOME}/all/bin:{HOME}/aws/bin:{HOME}/usr/bin:{HOME}/bin:{os.environ['PATH']}",
            "PYTHONUTF8": "1",
            "AWS_ACCESS_KEY_ID": ACCESS, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_DEFAULT_REGION": "p2pfs",
            "AWS_REGION": "p2pfs", "AWS_ENDPOINT_URL": self.urls[node], "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": "/dev/null", "AWS_SHARED_CREDENTIALS_FILE": "/dev/null", **more,
        }

    def run(self, *command: str | Path, node: int = 0, env: dict[str, str] | None = None, **options: Any) -> str:
        """Run a client and return its output. If it fails, fail the test with its error output."""
        environment = self.environment(node, **env or {})
        done = subprocess.run(
            list(map(str, command)), env=environment, capture_output=True, check=False, timeout=TIMEOUT_S, **options)
        assert done.returncode == 0, (done.stdout + done.stderr).decode(errors="replace")[-4000:]
        return done.stdout.decode()

    def run_with_node_failure(
        self, bucket: str, *command: str | Path, victim: int = 2, after_kill: Callable[[], None] = lambda: None,
        **options: Any
    ) -> None:
        """Run a client that fills a bucket through the first node, and kill a node once the bucket has content.

        `after_kill` is called after the kill. The client's own node is restarted at once, any other when the client
        exits.
        """
        environment = self.environment(0, **options.pop("env", {}))
        with subprocess.Popen(
            list(map(str, command)), env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options
        ) as client:
            wait_until(lambda: client.poll() is not None or self.has_content(bucket), TIMEOUT_S, "an object is there")
            was_running = client.poll() is None
            self.cluster[victim].kill()
            after_kill()
            try:
                if victim == 0:
                    self.cluster[0].start()
                output = client.communicate(timeout=TIMEOUT_S)[0].decode(errors="replace")
            finally:
                client.kill()
                if victim != 0:
                    self.cluster[victim].start()
                self.cluster.wait_alive()
        assert client.returncode == 0, output[-4000:]
        assert was_running, "the client was quicker than the death: give it more to do"

    def has_content(self, bucket: str) -> bool:
        """Return whether the bucket has an object or a multipart upload."""
        return any(
            self.client("GET", f"/{bucket}", query=query).texts("Key")
            for query in ({"max-keys": "1"}, {"uploads": "", "max-uploads": "1"})
        )


def write_tree(root: Path) -> Path:
    """Write a tree of small files with unusual names, and one file large enough for a multipart upload."""
    rng = random.Random(0)
    for number in range(60):
        path = root / f"d{number % 5}" / f"{number} +ü%&.txt"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(rng.randrange(100_000)))
    (root / "empty").touch()
    (root / "big").write_bytes(rng.randbytes(40 * MIB))
    return root


def contents(root: Path) -> dict[str, str]:
    """Return the SHA-256 of each file by relative path."""
    return {
        str(path.relative_to(root)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in root.rglob("*") if path.is_file()
    }
