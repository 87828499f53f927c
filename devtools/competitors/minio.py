"""MinIO: three servers with one drive each, or one with four."""

import shutil

from devtools.competitors.base import BUCKET, DISKS, NODES, Competitor, Features
from devtools.competitors.namespace import ADDRESS
from devtools.competitors.programs import output
from devtools.harness.cluster import free_port
from devtools.harness.minio import SETTINGS


class Minio(Competitor):
    """Its default for three drives is 2+1."""

    name = "MinIO"
    does = Features("2+1", "its default", "no")
    program = "minio"
    content_files = f"/drive{BUCKET}/"

    @classmethod
    def version(cls) -> str:
        """Return the date of the release."""
        return output(cls.program, "--version").split()[2].partition(".")[2][:10]

    def start_nodes(self) -> None:
        """Start the servers. In a container they refuse loopback addresses for each other."""
        self.ports = [free_port() for _ in range(NODES)]
        scheme = "https" if self.has_tls else "http"
        self._start_servers([f"{scheme}://{ADDRESS}:{port}{self.folder}/{port}/drive" for port in self.ports])

    def _start_servers(self, drives: list[str], **settings: str) -> None:
        certificates = self.folder / "certs"
        (certificates / "CAs").mkdir(parents=True)
        if self.has_tls:
            self.make_certificate(ADDRESS)
            shutil.copy(self.private_key, certificates)
            shutil.copy(self.certificate, certificates)
            shutil.copy(self.certificate, certificates / "CAs")
        for port in self.ports:
            self.daemon(str(port), "server", f"--address=:{port}", f"--certs-dir={certificates}", *drives,
                        MINIO_CI_CD="1", **SETTINGS, **settings)  # MINIO_CI_CD allows drives on the root disk

    def stores_probe(self) -> bool:
        """Also require that both asked servers write to all drives: MinIO answers before all are connected."""
        for _ in range(2):
            self.ports.reverse()
            if not super().stores_probe():
                return False
            uploads = [{part.parent.name for part in self.folder.glob(f"{port}/drive{BUCKET}/probe/*/part.1")}
                       for port in self.ports]
            if not set.intersection(*uploads):
                return False
        return True


class MinioTls(Minio):
    """The same with a certificate."""

    name = "MinIO, TLS"
    does = Minio.does._replace(encrypts_between_nodes="yes")
    note = "nodes and clients share one port, so TLS between the nodes forces HTTPS on clients"
    has_tls = True


class MinioDisks(MinioTls):
    """One server, with 3+1 instead of its default of 2+2."""

    name = "MinIO, four disks"
    does = Features("3+1", "its default", "")
    note = ""

    def start_nodes(self) -> None:
        """Start the server."""
        self.ports = [free_port()]
        drives = [f"{self.folder}/{number}/drive" for number in range(DISKS)]
        self._start_servers(drives, MINIO_STORAGE_CLASS_STANDARD="EC:1")

    def stores_probe(self) -> bool:
        """A single server has all its drives from the start."""
        return Competitor.stores_probe(self)
