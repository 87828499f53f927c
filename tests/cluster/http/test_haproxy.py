"""The manual's configuration of HAProxy, before three nodes with HTTPS."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
from botocore.config import Config

from devtools.harness.certificates import self_signed
from devtools.harness.cluster import Cluster, free_port, frozen, wait_until
from devtools.harness.s3 import ACCESS, SECRET, make_key
from tests.cluster.buckets import read
from tests.cluster.http.proxy_servers import is_open
from tests.cluster.operations.documented_commands import code_blocks
from tests.doc_pages import section

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("haproxy"), reason="haproxy is not installed")]


def test_the_address_outlives_a_frozen_node_and_a_killed_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    boto3 = pytest.importorskip("boto3")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    (text,) = code_blocks(section("S3.md", "Give all nodes one address"), "haproxy")
    text = text.replace("bind :4890", f"bind 127.0.0.1:{(port := free_port())}")
    certificate, key = map(str, self_signed(tmp_path))
    cluster = Cluster(tmp_path, 3, gateway__tls_cert=certificate, gateway__tls_key=key)
    for number, node in enumerate(cluster, 1):
        node.is_warm, node.options["s3.listen"] = False, f"127.0.0.1:{free_port()}"
        text = text.replace(f"10.0.0.{number}:4881", node.options["s3.listen"])
    assert "10.0.0." not in text and ":4890" not in text
    (config := tmp_path / "haproxy.cfg").write_text(text)
    with cluster, (log := tmp_path / "haproxy.log").open("w") as output:
        make_key(cluster[0].control)
        s3 = boto3.client(
            "s3", endpoint_url=f"https://127.0.0.1:{port}", verify=certificate, region_name="us-east-1",
            aws_access_key_id=ACCESS, aws_secret_access_key=SECRET,
            config=Config(s3={"addressing_style": "path"}, read_timeout=600, retries={"max_attempts": 9}),
        )

        def use(key: str) -> None:
            for number in range(6):  # a new connection goes to the next node
                s3.put_object(Bucket="shared", Key=f"{key}{number}", Body=(data := os.urandom(100_000)))
                assert read(s3, "shared", f"{key}{number}") == data
                s3.close()

        with subprocess.Popen(["haproxy", "-db", "-f", config], stdout=output, stderr=output) as haproxy:
            try:
                wait_until(lambda: is_open(port), 30, "HAProxy listens")
                s3.create_bucket(Bucket="shared")
                use("all")
                with frozen(cluster[0]):  # its gateway still accepts connections
                    use("frozen")
                    wait_until(lambda: "p2pfs/a is DOWN" in log.read_text(), 60, "the check fails")
                wait_until(lambda: "p2pfs/a is UP" in log.read_text(), 60, "the check passes again")
                assert cluster[1].process is not None
                pid = cluster[1].process.pid
                gateways = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
                assert gateways
                for gateway in gateways:
                    os.kill(int(gateway), signal.SIGKILL)
                cluster[1].kill()
                use("killed")
                wait_until(lambda: "p2pfs/b is DOWN" in log.read_text(), 60, "the check fails")
            finally:
                haproxy.kill()
