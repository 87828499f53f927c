"""The base class for the systems in the comparison."""

import contextlib
import http.client
import os
import ssl
import subprocess
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import ClassVar, NamedTuple
from urllib.parse import quote, urlencode

from devtools.competitors.conditions import Conditions
from devtools.competitors.programs import find, output
from devtools.harness.cluster import wait_until
from devtools.harness.lifecycle import Started
from devtools.harness.s3 import ACCESS, SECRET, S3Client, S3Response

NODES = 3
DISKS = 4
"""Those of a system on one machine."""
BUCKET = "/bench"
START_S = 60.0
PROBE_BYTES = 8 << 20


class Features(NamedTuple):
    """The guarantees that a system's figures include, each in a few words."""

    redundancy: str
    syncs: str
    encrypts_between_nodes: str


class Competitor(Started):
    """Three nodes, or one with four disks, that serve S3 and survive the loss of one. Their data is in one directory.

    Settings are the defaults, except for what `does` states. Leaving the `with` block kills the daemons.
    """

    name: ClassVar[str]
    does: ClassVar[Features]
    note: ClassVar[str] = ""
    program: ClassVar[str] = ""
    content_files: ClassVar[str] = "/data/"
    """A regular expression for the paths that hold the content of objects. The others count as metadata."""
    has_tls: ClassVar[bool] = False
    """Whether clients connect by HTTPS."""
    size_divisor: ClassVar[int] = 1
    """A slow system gets a large object that is this many times smaller."""
    waits_afterwards: ClassVar[bool] = False
    """Whether its CPU time after an upload is measured too."""
    conditions: ClassVar[Conditions] = Conditions()
    access: ClassVar[str] = ACCESS
    secret: ClassVar[str] = SECRET

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ports: list[int] = []
        """The S3 ports. Jobs write through the first and read through the last."""
        self.certificate = folder / "public.crt"
        self.private_key = folder / "private.key"
        self._daemons: list[subprocess.Popen[bytes]] = []

    @classmethod
    def version(cls) -> str:
        """Return the installed version. Raises `NotInstalled`."""
        raise NotImplementedError

    def start_nodes(self) -> None:
        """Start the daemons and set `ports`."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the daemons, and wait until the bucket can be written and read."""
        self.start_nodes()
        self.until(lambda: self.request("PUT", BUCKET).status in (200, 409), "the bucket exists")
        self.until(self.stores_probe, "an object is stored")

    def stores_probe(self) -> bool:
        """Return whether an object that is written through the first node can be read through the last."""
        probe = os.urandom(PROBE_BYTES)
        self.request("PUT", f"{BUCKET}/probe", probe)
        return self.request("GET", f"{BUCKET}/probe").body == probe

    def close(self) -> None:
        """Kill the daemons."""
        for daemon in self._daemons:
            daemon.kill()
        for daemon in self._daemons:
            daemon.wait(30)

    def free_deleted(self) -> None:
        """Return once the space of deleted objects can be used again."""

    def pids(self) -> list[int]:
        """Return the PIDs of the daemons. Their CPU time and memory include those of their children."""
        return [daemon.pid for daemon in self._daemons]

    def event_loops_s(self) -> dict[int, float]:
        """Return the CPU seconds so far of each thread whose work no other core can take, by its ID."""
        return {}

    # --- requests --------------------------------------------------------------------------------------

    def port(self, method: str) -> int:
        """Return the port of the node that is asked."""
        return self.ports[0 if method == "PUT" else -1]

    def url(self, method: str) -> str:
        """Return the URL of the node that is asked."""
        return f"{'https' if self.has_tls else 'http'}://127.0.0.1:{self.port(method)}"

    def sign(self, method: str, path: str, query: Mapping[str, str] = {}) -> dict[str, str]:
        """Return the headers of a request with an unsigned payload."""
        return S3Client([], self.secret, self.access).sign(self.port(method), method, path, query=query)

    @contextlib.contextmanager
    def open(self, method: str, path: str, body: bytes = b"",
             query: Mapping[str, str] = {}) -> Iterator[http.client.HTTPResponse]:
        """Send a signed request, and yield the response with its body unread."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port(method), timeout=60)
        if self.has_tls:
            context = ssl.create_default_context(cafile=self.certificate)
            connection = http.client.HTTPSConnection("127.0.0.1", self.port(method), timeout=60, context=context)
        with contextlib.closing(connection):
            target = f"{path}?{urlencode(query, quote_via=quote)}".removesuffix("?")
            connection.request(method, target, body, self.sign(method, path, query))
            yield connection.getresponse()

    def request(self, method: str, path: str, body: bytes = b"", query: Mapping[str, str] = {}) -> S3Response:
        """Send a signed request."""
        with self.open(method, path, body, query) as response:
            return S3Response(response.status, response.headers, response.read())

    # --- helpers for subclasses ------------------------------------------------------------------------

    def daemon(self, home: str, *arguments: str, **variables: str) -> None:
        """Run `program` until `close`, in the directory `home` and with only these environment variables."""
        folder = self.folder / home
        folder.mkdir(exist_ok=True)
        variables |= self.conditions.environment(self.folder)
        with (self.folder / "daemons.log").open("ab") as log:
            self._daemons.append(subprocess.Popen(
                [find(self.program), *arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=folder,
                env={"PATH": os.environ["PATH"], "HOME": str(folder), **variables},
            ))

    def make_certificate(self, *more_addresses: str) -> None:
        """Write a self-signed `certificate` for loopback, and its `private_key`."""
        names = ",".join(f"IP:{address}" for address in ("127.0.0.1", *more_addresses))
        output("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
               "-subj", "/CN=bench", "-addext", f"subjectAltName={names}",
               "-keyout", str(self.private_key), "-out", str(self.certificate))

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition that may fail while the daemons start. Raises RuntimeError or TimeoutError."""
        def holds() -> object:
            if any(daemon.poll() is not None for daemon in self._daemons):
                raise RuntimeError(f"a daemon exited:\n{(self.folder / 'daemons.log').read_text()[-2000:]}")
            with contextlib.suppress(OSError, RuntimeError, http.client.HTTPException):
                return condition()
            return False

        wait_until(holds, START_S, what)
