"""Runs published third-party IPFS gateway clients against a real node."""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import venv
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from devtools.harness.cluster import Cluster
from tests.cluster.http.npm_packages import TIMEOUT_S, fetch, install

CONTENT = b"0123456789" * 300_000
PROGRAM = Path(__file__).parent / "fetch.mjs"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


class ServedTree(NamedTuple):
    url: str
    cid: str


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedTree]:
    folder = tmp_path_factory.mktemp("clients")
    (folder / "tree" / "sub").mkdir(parents=True)
    (folder / "tree" / "big").write_bytes(CONTENT)
    (folder / "tree" / "sub" / "ż.txt").write_text("small")
    with Cluster(folder, 1, gateway__listen="127.0.0.1:0", gateway__anonymous="read") as cluster:
        cid = cluster[0].json("store", str(folder / "tree"))[0]["cid"]
        yield ServedTree(cluster[0].json("token", "--role=read")[0]["url"].rstrip("/"), cid)


def run(*command: str, **options: object) -> bytes:
    """Run a command and return its output. If it fails, fail the test with its error output."""
    done = subprocess.run(command, capture_output=True, check=False, timeout=TIMEOUT_S, **options)  # type: ignore[call-overload]
    assert done.returncode == 0, done.stderr.decode(errors="replace")[-3000:]
    return bytes(done.stdout)


def test_helia_and_verified_fetch(served: ServedTree, tmp_path: Path) -> None:
    install(tmp_path, "helia@7", "@helia/http@4", "@helia/unixfs@8", "@helia/verified-fetch@8")
    shutil.copy(PROGRAM, tmp_path)
    result = json.loads(run("node", "fetch.mjs", served.url, served.cid, "big", cwd=tmp_path))
    assert result == {
        "sha256": hashlib.sha256(CONTENT).hexdigest(), "names": ["big", "sub"], "status": 206, "part": b"56789".hex(),
    }
    manual = (Path(__file__).parents[3] / "docs/reference/GATEWAY.md").read_text()
    (tmp_path / "cat.mjs").write_text(manual.partition("```js\n")[2].partition("```")[0])
    assert run("node", "cat.mjs", served.url, served.cid, "big", cwd=tmp_path) == CONTENT


def test_ipfs_car(served: ServedTree, tmp_path: Path) -> None:
    install(tmp_path, "ipfs-car@3")
    car = run("curl", "-sf", f"{served.url}/ipfs/{served.cid}?format=car")
    run("npx", "ipfs-car", "unpack", "--output", "out", cwd=tmp_path, input=car)
    assert (tmp_path / "out" / "big").read_bytes() == CONTENT
    assert (tmp_path / "out" / "sub" / "ż.txt").read_text() == "small"


def test_ipfsspec(served: ServedTree, tmp_path: Path) -> None:
    venv.create(tmp_path)  # without pip, since installing it takes longer than everything else
    python = str(tmp_path / "bin" / "python")
    fetch(sys.executable, "-m", "pip", f"--python={python}", "install", "--quiet", "ipfsspec", cwd=tmp_path)
    program = (
        "import fsspec, sys; fs, cid = fsspec.filesystem('ipfs'), sys.argv[1]; "
        "print([name.rpartition('/')[2] for name in fs.ls(cid, detail=False)], fs.cat(cid + '/sub/ż.txt')); "
        "file = fs.open(cid + '/big'); file.seek(-5, 2); print(file.read())"
    )
    output = run(python, "-X", "utf8", "-c", program, served.cid, env={**os.environ, "IPFS_GATEWAY": served.url})
    assert output == b"['big', 'sub'] b'small'\nb'56789'\n"
