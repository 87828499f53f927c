"""Runs a real MinIO on loopback, for comparisons and migration tests, with the access key of `devtools.harness.s3`."""

import contextlib
import os
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

from devtools.harness.cluster import READY_S, free_port, wait_until
from devtools.harness.s3 import ACCESS, SECRET, S3Client

MISSING = "minio is not on PATH: install MinIO's server, for example the package minio-server of conda-forge"
SETTINGS = {
    "MINIO_ROOT_USER": ACCESS, "MINIO_ROOT_PASSWORD": SECRET,
    "MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CALLHOME_ENABLE": "off",
    "MINIO_KMS_SECRET_KEY": f"default:{'A' * 43}=",
}


@contextlib.contextmanager
def running(folder: Path, settings: Mapping[str, str] = {}, drives: str = "data") -> Iterator[int]:
    """Run a server with its data in `folder`, without console or update check, and yield its port."""
    port = free_port()
    folder.mkdir(parents=True, exist_ok=True)
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder), **SETTINGS, **settings}
    command = ["minio", "server", f"--address=127.0.0.1:{port}", f"--certs-dir={folder}/certs", f"{folder}/{drives}"]
    log = folder / "minio.log"
    with log.open("ab") as output, subprocess.Popen(command, env=environment, stdout=output, stderr=output) as process:
        def is_ready() -> bool:
            if process.poll() is not None:
                raise RuntimeError(f"minio exited:\n{log.read_text()[-3000:]}")
            with contextlib.suppress(OSError):
                return S3Client([port])("GET", "/").status == 200
            return False

        try:
            wait_until(is_ready, READY_S, "MinIO answers")
            yield port
        finally:
            process.kill()
