"""A machine that is restored from a recovery kit."""

import contextlib
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config

from devtools.harness.cluster import CLI, NODE, clean_environment, free_port, run, wait_until
from tests.cluster.trouble.lost_data_dir import WAIT_S


class Machine:
    def __init__(self, folder: Path) -> None:
        self.folder, self.data = folder, folder / "data"
        self.disks = [str(folder / f"disk {number}") for number in range(2)]
        for disk in self.disks:
            Path(disk).mkdir()
        self.printed: dict[str, str] = {}
        self.first_start = ["s3", f"--data={self.data}", *(f"-o{it}" for it in (
            f"node.listen=127.0.0.1:{free_port()}", f"s3.listen=127.0.0.1:{free_port()}", "gateway.listen=",
            f"storage.disks={','.join(self.disks)}", "cluster.replicas=2", "storage.reserve_free=0",
        ))]

    @contextlib.contextmanager
    def running(self, argv: list[str], **environment: str) -> Iterator[None]:
        output, env = self.folder / "output", clean_environment() | environment
        with output.open("w") as out, (self.folder / "log").open("w") as log:
            process = subprocess.Popen([sys.executable, NODE, *argv], env=env, stdout=out, stderr=log)
        try:
            wait_until(lambda: process.poll() is not None or "secret" in output.read_text().lower(), WAIT_S, "its key")
            assert process.poll() is None, (self.folder / "log").read_text()
            self.printed |= dict(re.findall(r"^AWS_(\w+)=(.*)$", output.read_text(), re.MULTILINE))
            yield
        finally:
            process.terminate()
            process.wait(WAIT_S)

    def s3(self) -> Any:
        return boto3.client(
            "s3", endpoint_url=self.printed["ENDPOINT_URL"], aws_access_key_id=self.printed["ACCESS_KEY_ID"],
            aws_secret_access_key=self.printed["SECRET_ACCESS_KEY"], region_name="us-east-1",
            config=Config(retries={"total_max_attempts": 1}),
        )

    def cli(self, *argv: str, **environment: str) -> subprocess.CompletedProcess[str]:
        return run(CLI, f"--node={self.data}/control.sock", *argv, env=clean_environment() | environment, input="pin")

    def restore(self, *argv: str, **environment: str) -> subprocess.CompletedProcess[str]:
        return run(NODE, "restore", f"--data={self.data}", *argv, env=clean_environment() | environment, timeout=WAIT_S)

    def fill(self) -> None:
        s3 = self.s3()
        s3.create_bucket(Bucket="bucket")
        s3.put_object(Bucket="bucket", Key="plain", Body=b"plain")
        s3.put_object(Bucket="bucket", Key="sealed", Body=b"sealed", ServerSideEncryption="AES256")
        assert self.cli("store", "--name=pin", "-").returncode == 0

    def read(self, key: str) -> bytes:
        return bytes(self.s3().get_object(Bucket="bucket", Key=key)["Body"].read())
