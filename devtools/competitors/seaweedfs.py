"""SeaweedFS: a master, three volume servers and a filer, which is accessed over HTTP."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

from devtools.competitors import curl
from devtools.competitors.base import Competitor, Features, first_line, from_conda, installed, until
from devtools.harness.cluster import free_port
from devtools.harness.processes import Cost
from devtools.harness.s3 import ACCESS, SECRET, S3Client

PACKAGE = "seaweedfs"
VOLUME_SERVERS = 3


class SeaweedFS(Competitor):
    """Replication 001: a second copy on another server in the same rack."""

    name = "SeaweedFS"
    does = Features("2", "no", "CRC-32C", "no", "no")
    note = "by its one filer, over HTTP with curl"
    conda = PACKAGE

    @classmethod
    def version(cls) -> str:
        """Return the version of `weed`."""
        installed("curl", "curl")
        return first_line([from_conda(PACKAGE, "weed"), "version"]).split()[2]

    def start(self) -> None:
        """Start the servers. Each uses an HTTP port and, by convention, a gRPC port 10000 higher."""
        master, filer = _port(), _port()
        self._filer = f"127.0.0.1:{filer}"
        self._url = f"http://{self._filer}/bench"
        here = ("-ip=127.0.0.1", "-ip.bind=127.0.0.1")
        self._weed("master", "m", f"-port={master}", *here, "-mdir=m", "-defaultReplication=001",
                   "-telemetry=false")  # otherwise it reports each cluster to its vendor
        for number in range(VOLUME_SERVERS):
            self._weed("volume", f"v{number}", f"-port={_port()}", *here, f"-dir=v{number}",
                       f"-mserver=127.0.0.1:{master}", "-max=100")
        self._weed("filer", "f", f"-port={filer}", *here, f"-master=127.0.0.1:{master}")
        probe = self.folder / "probe"
        probe.write_bytes(b"probe")
        upload = ["curl", "--silent", "--fail", "--upload-file", str(probe), f"{self._url}/probe"]
        until(lambda: subprocess.run(upload, check=False, capture_output=True).returncode == 0, "the filer stores")

    def serve_s3(self) -> int:
        """Start its S3 gateway with the key from `devtools.harness.s3` and a bucket `bench`. Return the port."""
        port, key = _port(), {"accessKey": ACCESS, "secretKey": SECRET}
        (self.folder / "s3.json").write_text(
            json.dumps({"identities": [{"name": ACCESS, "credentials": [key], "actions": ["Admin"]}]})
        )
        self._weed("s3", "s", f"-port={port}", "-ip.bind=127.0.0.1", "-port.iceberg=0", f"-filer={self._filer}",
                   "-config=s3.json", "-localSocket=s3.sock")

        def stores() -> bool:
            try:
                S3Client([port])("PUT", "/bench")
                return S3Client([port])("PUT", "/bench/probe", bytes(100_000)).status == 200  # creates its volumes
            except OSError:
                return False

        until(stores, "the S3 gateway stores")
        return port

    def _weed(self, verb: str, home: str, *options: str) -> None:
        (self.folder / home).mkdir()
        environment = {**os.environ, "HOME": str(self.folder / home)}
        cwd = self.folder / home if verb == "filer" else self.folder
        self.daemon(from_conda(PACKAGE, "weed"), verb, *options, cwd=cwd, env=environment)

    def store(self, source: Path) -> Cost:
        """One PUT."""
        return self.run("curl", "--silent", "--fail", "--upload-file", str(source), f"{self._url}/{source.name}")

    def fetch(self, source: Path, target: Path) -> Cost:
        """One GET."""
        return self.run("curl", "--silent", "--fail", "--output", str(target), f"{self._url}/{source.name}")

    def put(self, source: Path) -> Cost:
        """One PUT per file."""
        return self.run("curl", *curl.uploads(self.folder / "put", sorted(source.iterdir()), f"{self._url}/tree"))

    def get(self, source: Path, target: Path) -> Cost:
        """One GET per file."""
        names = sorted(os.listdir(source))
        return self.run("curl", *curl.downloads(self.folder / "get", names, f"{self._url}/tree", target))


def _port() -> int:
    """Return a free port whose gRPC port, 10000 higher, is below Linux's ephemeral range."""
    while (port := free_port()) + 10_000 >= 32_768:
        pass
    return port
