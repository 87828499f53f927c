"""The HTTP gateway's memory under large requests. For S3, see test_gateway_memory.py."""

import contextlib
import resource
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote, urlsplit

import pytest

from devtools.harness.cluster import Cluster
from devtools.harness.processes import peak_mib, reset_peak
from p2pfs import Client
from p2pfs.gateway.api.route_types import MAX_BYTES
from p2pfs.gateway.ipfs import html_pages
from p2pfs.gateway.share.folders import ROWS_PER_PAGE
from tests.cluster.http.files_client import Files, tar_of, unpacked
from tests.cluster.http.http_client import connect_slowly, http_request

pytestmark = pytest.mark.slow

MOST_MIB = 300
"""For the node and its gateway together, on a machine of 512 MiB."""
FORM = {"Content-Type": "application/x-www-form-urlencoded"}


@pytest.fixture
def files(tmp_path: Path) -> Iterator[Files]:
    cluster = Cluster(tmp_path, 1, gateway__listen="127.0.0.1:0", gateway__anonymous="read")
    cluster[0].is_warm = False
    with cluster:
        files = Files(cluster[0])
        files.put("folder/file", b"content")
        yield files


@contextlib.contextmanager
def bounded(files: Files) -> Iterator[None]:
    """`pytest -s` shows the figure."""
    assert files.node.process is not None
    reset_peak(pid := files.node.process.pid)
    yield
    print(f"\ngateway with its node {(total_mib := peak_mib(pid)):.0f} MiB")
    assert total_mib < MOST_MIB


def test_a_selection_of_too_many_paths_in_a_long_folder(files: Files) -> None:
    form = b"select=[" + b'"a",' * (MAX_BYTES // 4 - 10) + b'"a"]'
    with bounded(files):
        assert http_request(f"{files.url}archive?path={'a' * 2000}/", "POST", form, **FORM).status == 400


def test_slow_senders_of_a_selection(files: Files) -> None:
    url, form = urlsplit(f"{files.url}archive?path=folder/"), b'select=["file"]'.ljust(MAX_BYTES)
    assert url.port is not None
    with contextlib.ExitStack() as stack, bounded(files):
        for _ in range(250):
            stack.callback((sender := connect_slowly(url.port)).close)
            sender.request("POST", f"{url.path}?{url.query}", form[:-1], FORM | {"Content-Length": str(len(form))})
        assert unpacked(http_request(url.geturl(), "POST", form, **FORM)) == {"file": b"content"}
    assert http_request(url.geturl(), "POST", form + b" ", **FORM).status == 413


@pytest.mark.parametrize("is_slow", [False, True], ids=["fast", "slow"])
def test_pages_of_a_directory(files: Files, is_slow: bool) -> None:
    """Its blocks are cached, so nothing else runs while a page is made."""
    folder = "/".join(["é" * 100] * 2)
    cid = files.put("large/", tar_of({f"{folder}/{it:0245}": b"" for it in range(html_pages.ROWS_PER_PAGE)}))["cid"]
    url = files.url.replace("api/v1/", f"ipfs/{cid}/{quote(folder)}/")

    def visit(_: int) -> int:
        if not is_slow:
            return http_request(url).status
        stack.callback((visitor := connect_slowly(urlsplit(url).port)).close)
        visitor.request("GET", urlsplit(url).path)
        return visitor.getresponse().status

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(150) as threads, bounded(files):
        assert set(threads.map(visit, range(150))) - {503} == {200}


def test_pages_of_a_share_link_for_the_command_line(files: Files) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for number in range(ROWS_PER_PAGE // 5):  # the node cuts a page of such long names short
        files.put(f"shared/{number:01000}", b"")
    with Client(files.node.control) as client:
        url = urlsplit(client.share("shared/").url)
    assert url.port is not None
    with contextlib.ExitStack() as stack, bounded(files):
        visitors = [stack.enter_context(contextlib.closing(connect_slowly(url.port))) for _ in range(2500)]
        for visitor in visitors:
            visitor.request("GET", f"{url.path}?transfer")
        assert {it.getresponse().status for it in visitors} - {503} == {200}
