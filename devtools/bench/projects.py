"""Times what a team does with a project, by TLS on three nodes with two replicas: checkpoints, and folders of names."""

import collections
import http.client
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from devtools.bench.bench import Bench, pids
from devtools.bench.table import Series, Work, bytes_of_work, files_of_work
from devtools.harness.cluster import CLI, Cluster
from devtools.harness.processes import MIB, Cost, measure, measure_call
from p2pfs import Client
from p2pfs.client.filesystem.spec import P2pfsFileSystem

SMALL_BYTES = 4096
Job = tuple[str, Work, Callable[[], Cost]]


def projects(bench: Bench) -> None:
    """The caller is limited to a prefix, except for buckets. The CPU time is that of the client and all nodes."""
    series: dict[str, Series] = {}
    counts = bench.scaled(100, 2), bench.scaled(10_000, 20)
    for _ in range(bench.runs):
        with (
            bench.run_dir() as folder,
            Cluster(folder, 3, cluster__replicas="2", gateway__listen="127.0.0.1:0") as nodes,
        ):
            team = _Team(nodes, folder)
            for jobs in (team.checkpoints(bench.size // 4), *map(team.folders, counts)):
                for what, work, run in jobs:
                    series.setdefault(what, Series(what, work)).add(run())
    for it in series.values():
        bench.add(it.row())


class _Team:
    """An administrator, and a member who may write `nlp/` by certificate and by token."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self._cluster, self._folder, self._node = cluster, folder, cluster[0]
        for name, right in (("member", "--write=nlp/"), ("admin", "--role=admin")):
            self._node.cli("grant", right, "--expires=1d", f"--output={folder / name}", name)
        (self._login,) = self._node.json("token", "--write=nlp/")
        self._member, self._admin = (Client(self._node.address, tls_dir=folder / it) for it in ("member", "admin"))
        self._admin.create_bucket("www")
        self._request("GET", "folder", {"path": ""})  # the first request starts the gateway

    def checkpoints(self, size: int) -> Iterator[Job]:
        """One large file. Each new version differs from the last in a hundredth of it, in one place."""
        def pieces() -> Iterator[memoryview]:
            return (memoryview(data)[start : start + MIB] for start in range(0, size, MIB))

        def save() -> None:
            with self._member.open("nlp/model", "wb") as file:
                file.writelines(pieces())

        data, work = bytearray(os.urandom(size)), bytes_of_work(size)
        yield "checkpoint, open: the first", work, self._call(save)
        for what, job in (("open", save), ("iterable", lambda: self._member.store(pieces(), name="nlp/model"))):
            data[size // 2 : size // 2 + size // 100] = os.urandom(size // 100)
            yield f"checkpoint, {what}: 1 % changed", work, self._call(job)
        cid = self._member.stat("nlp/model").cid
        for who, client in (("limited", self._member), ("admin", self._admin)):
            yield f"checkpoint, read by CID: {who}", work, self._call(lambda it=client: _drain(it.read(cid)))
        yield "checkpoint, cp: Python", work, self._call(self._admin.copy, "nlp/model", "s3://www/a")
        yield "checkpoint, cp: command", work, self._cli("admin", "cp", "nlp/model", "s3://www/b")

    def folders(self, count: int) -> Iterator[Job]:
        """Each interface gets a folder of its own, with so many names of small files."""
        files = P2pfsFileSystem(str(self._node.control))
        for interface in (self._python, self._command, self._http):
            title = interface.__name__.strip("_")
            name = f"nlp/{title}-{count}/"
            files.pipe({f"{name}{it}": os.urandom(SMALL_BYTES) for it in range(count)})
            for what, run in interface(name, f"s3://www/{name}", self._folder / f"{title}-{count}").items():
                yield f"{count} names, {what}: {title}", files_of_work(count), run

    def _python(self, name: str, objects: str, local: Path) -> dict[str, Callable[[], Cost]]:
        return {
            "ls": self._call(lambda: _drain(self._member.folder(name))),
            "get": self._call(self._member.get_folder, name, local),
            "du": self._call(partial(self._member.du, name, fresh=True)),
            "cp": self._call(self._admin.copy, name, objects),
            "rm -r of objects": self._call(partial(self._admin.remove, objects, recursive=True)),
            "rm -r": self._call(partial(self._member.remove, name, recursive=True)),
        }

    def _command(self, name: str, objects: str, local: Path) -> dict[str, Callable[[], Cost]]:
        return {
            "ls": self._cli("member", "ls", name),
            "get": self._cli("member", "get", name, str(local)),
            "du": self._cli("member", "du", "--fresh", name),
            "cp": self._cli("admin", "cp", name, objects),
            "rm -r of objects": self._cli("admin", "rm", "-r", objects),
            "rm -r": self._cli("member", "rm", "-r", name),
        }

    def _http(self, name: str, objects: str, local: Path) -> dict[str, Callable[[], Cost]]:
        def page(after: str | None) -> Any:
            return self._request("GET", "folder", {"path": name, "limit": "1000"} | ({"after": after} if after else {}))

        def delete(after: str | None) -> Any:
            return self._request("POST", "delete", {}, json.dumps({"paths": [name], "after": after}))

        return {
            "ls": self._call(_to_the_end, page),
            "get": self._call(self._request, "GET", "archive", {"path": name}),
            "du": self._call(self._request, "GET", "du", {"prefix": name}),
            "rm -r": self._call(_to_the_end, delete),
        }

    def _request(self, method: str, route: str, query: dict[str, str], body: str | None = None) -> bytes:
        connection = http.client.HTTPConnection(urlsplit(self._login["url"]).netloc, timeout=600)
        headers = {"Authorization": f"Bearer {self._login['token']}", "Content-Type": "application/json"}
        try:
            connection.request(method, f"/api/v1/{route}?{urlencode(query)}", body, headers)
            content = (response := connection.getresponse()).read()
        finally:
            connection.close()
        if response.status != 200:
            raise RuntimeError(f"{method} {route}: {response.status} {content[:200]!r}")
        return content

    def _call(self, job: Callable[..., object], *arguments: object) -> Callable[[], Cost]:
        def run() -> Cost:
            before_s, cost = time.process_time(), measure_call(partial(job, *arguments), pids(self._cluster))
            return cost._replace(cpu_s=cost.cpu_s + time.process_time() - before_s)

        return run

    def _cli(self, who: str, *arguments: str) -> Callable[[], Cost]:
        access = f"--node={self._node.address}", f"--tls-dir={self._folder / who}"
        return partial(measure, [sys.executable, str(CLI), *access, "-q", *arguments], pids(self._cluster))


def _drain(items: Iterator[object]) -> None:
    collections.deque(items, maxlen=0)


def _to_the_end(request: Callable[[str | None], bytes]) -> None:
    after = None
    while after := json.loads(request(after))["next"]:
        pass
