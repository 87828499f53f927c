"""SeaweedFS: a master, three volume servers, a filer and an S3 gateway."""

import json
from pathlib import Path

from devtools.competitors.base import BUCKET, NODES, Competitor, Features
from devtools.competitors.programs import output
from devtools.harness.cluster import free_port, reserve_port
from devtools.harness.processes import Cost, measure

VOLUME_FILES = 12
"""A bucket starts with six volumes of two replicas."""


class SeaweedFS(Competitor):
    """Replication 001: a second copy on another server in the same rack."""

    name = "SeaweedFS"
    does = Features("2 replicas", "no", "no")
    note = "one master, filer and S3 gateway, which takes the writes and the reads; memory is of its largest process"
    program = "weed"
    content_files = r"\.dat$"
    size_divisor = 4

    @classmethod
    def version(cls) -> str:
        """Return the version of `weed`."""
        return output(cls.program, "version").split()[2]

    def start_nodes(self) -> None:
        """Start the servers. Each uses an HTTP port and, by convention, a gRPC port 10000 higher."""
        master, filer, self.ports = _port(), _port(), [_port()]
        self._filer = f"127.0.0.1:{filer}"
        here = ("-ip=127.0.0.1", "-ip.bind=127.0.0.1")
        self.daemon("master", "master", f"-port={master}", *here, "-mdir=.", "-defaultReplication=001",
                    "-peers=none",  # no election to wait for
                    "-telemetry=false")  # otherwise it reports each cluster to its vendor
        for number in range(NODES):
            self.daemon(f"volume{number}", "volume", f"-port={_port()}", *here, "-dir=.",
                        f"-mserver=127.0.0.1:{master}", "-max=100")
        self.daemon("filer", "filer", f"-port={filer}", *here, f"-master=127.0.0.1:{master}")
        key = {"accessKey": self.access, "secretKey": self.secret}
        (self.folder / "s3.json").write_text(
            json.dumps({"identities": [{"name": self.access, "credentials": [key], "actions": ["Admin"]}]})
        )
        self.daemon("s3", "s3", f"-port={self.ports[0]}", "-ip.bind=127.0.0.1", "-port.iceberg=0",
                    f"-filer={self._filer}", "-config=../s3.json", "-localSocket=s3.sock")

    def start(self) -> None:
        """Also wait for the bucket's volumes: a new master holds them back for 15 s, and large uploads with them."""
        super().start()
        self.until(lambda: len([*self.folder.glob(f"volume*{BUCKET}_*.dat")]) >= VOLUME_FILES, "all volumes exist")

    def store(self, source: Path) -> Cost:
        """Upload a file to the filer, without S3."""
        return self._curl("--upload-file", source, source.name)

    def fetch(self, source: Path, target: Path) -> Cost:
        """Download from the filer what `store` has uploaded."""
        return self._curl("--output", target, source.name)

    def _curl(self, option: str, file: Path, name: str) -> Cost:
        return measure(["curl", "--silent", "--fail", option, str(file), f"http://{self._filer}/files/{name}"],
                       self.pids())


def _port() -> int:
    """Return a free port whose gRPC port, 10000 higher, is free too, and below Linux's ephemeral range."""
    while (port := free_port()) + 10_000 >= 32_768 or not reserve_port(port + 10_000):
        pass
    return port
