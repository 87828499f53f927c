"""Many clients write few keys through three nodes. No request fails because of another, and all have one order."""

import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from devtools.harness import s3
from devtools.harness.cluster import Cluster
from devtools.harness.key_clients import VERSIONED, KeyClients
from devtools.harness.s3 import S3Client, S3Response
from p2pfs import Client
from p2pfs.buckets.fair_commits import MAX_WAIT_S

LOCKABLE = {"x-amz-bucket-object-lock-enabled": "true"}
TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>%d</Value></Tag></TagSet></Tagging>"


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, list[int]]]:
    with s3.serving(tmp_path_factory.mktemp("races")) as served:
        yield served


@pytest.fixture
def client(served: tuple[Cluster, list[int]]) -> S3Client:
    return S3Client(served[1])


def together[T](count: int, run: Callable[[int], T]) -> list[T]:
    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(run, range(count)))


def test_versions_locks_tags_and_uploads_are_linearizable(client: S3Client) -> None:
    clients = KeyClients()
    clients.create_buckets(client)

    def run(number: int) -> None:
        rng = random.Random(number)
        for step in range(80):
            clients.step(client, rng)
            if not step % 40:  # every write depends on the bucket's row
                assert client("PUT", f"/{VERSIONED}", TAGS % number, {"tagging": ""}).status == 204

    together(12, run)
    assert not clients.check(client)
    assert all(clients.outcomes[f"race {it}", "OK"] for it in ("put", "retain", "complete", "abort", "delete_many"))


@pytest.mark.parametrize(("writers", "each"), [(10, 10), (100, 1)])
def test_every_writer_of_one_key_gets_its_own_version(client: S3Client, writers: int, each: int) -> None:
    bucket = f"/writers-{writers}"
    assert client("PUT", bucket, headers=LOCKABLE).status == 200

    def write(number: int) -> S3Response:
        began_s = time.monotonic()
        response = client("PUT", f"{bucket}/k", b"x") if number % 3 else client("DELETE", f"{bucket}/k")
        is_overload = response.outcome == (503, "SlowDown") and time.monotonic() > began_s + MAX_WAIT_S
        return write(number) if is_overload else response  # the listing shows that it has changed nothing

    responses = [it for own in together(writers, lambda it: [write(it) for _ in range(each)]) for it in own]
    assert Counter(it.outcome for it in responses).keys() == {(200, ""), (204, "")}
    listing = client("GET", bucket, query={"versions": ""})
    assert listing.texts("}VersionId") == sorted((it.headers["x-amz-version-id"] for it in responses), reverse=True)


def test_nodes_and_gateways_write_the_same_keys(served: tuple[Cluster, list[int]], client: S3Client,
                                                tmp_path: Path) -> None:
    assert client("PUT", "/shared", headers=LOCKABLE).status == 200
    for name in "ab":
        (tmp_path / name).write_text(name)

    def write(number: int) -> None:
        with Client(served[0][number % 3].control) as node:
            for _ in range(4):
                if number < 6:
                    assert client("PUT", "/shared/a", b"x").status == 200
                else:
                    node.store_objects(tmp_path, "s3://shared/")

    together(18, write)
    assert Counter(client("GET", "/shared", query={"versions": ""}).texts("}Key")) == {"a": 72, "b": 48}


def test_concurrent_settings_are_all_kept(client: S3Client) -> None:
    assert client("PUT", "/settings").status == 200
    block = (b"<PublicAccessBlockConfiguration><BlockPublicPolicy>true</BlockPublicPolicy>"
             b"</PublicAccessBlockConfiguration>")
    owner = b"<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule></OwnershipControls>"
    settings = {
        "tagging": TAGS % 1, "publicAccessBlock": block, "ownershipControls": owner, "acl": b"",
        "versioning": b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>",
    }

    def put(number: int) -> tuple[int, str]:
        name, body = list(settings.items())[number % len(settings)]
        return client("PUT", "/settings", body, {name: ""}, {} if body else {"x-amz-acl": "public-read"}).outcome

    assert set(together(50, put)) == {(200, ""), (204, "")}
    for name, text in zip(settings, (b"<Value>1", b"true", b"ObjectWriter", b"AllUsers", b"Enabled"), strict=True):
        assert text in client("GET", "/settings", query={name: ""}).body
