"""Runs the cases in s3_sdk.mjs with Amazon's JavaScript SDK against real nodes. Only `npm install` leaves loopback."""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness import s3
from tests.cluster.http.npm_packages import install
from tests.cluster.s3_tools.s3_clients import S3Cluster

PROGRAM = Path(__file__).with_name("s3_sdk.mjs")
PACKAGES = ("client-s3", "lib-storage", "s3-presigned-post", "s3-request-presigner")
CASES = re.findall(r"^  async (\w+)\(\)", PROGRAM.read_text(), re.MULTILINE)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("sdk")
    install(folder, *(f"@aws-sdk/{name}@3" for name in PACKAGES))
    return Path(shutil.copy(PROGRAM, folder))


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Cluster]:
    with s3.serving(tmp_path_factory.mktemp("s3")) as (cluster, ports):
        yield S3Cluster(cluster, ports)


@pytest.mark.parametrize("case", CASES)
def test_the_javascript_sdk(program: Path, served: S3Cluster, case: str) -> None:
    served.run("node", program, case, served.urls[CASES.index(case) % 3])
