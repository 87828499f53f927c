"""Two requests race: the second runs at each point at which the first reads or commits."""

import contextlib
import itertools
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from p2pfs.buckets.rows import PART, UPLOAD, Object, bucket_row_key, upload_number
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.gateway.buckets.batch_deletion import DeleteOp, delete_all
from p2pfs.gateway.buckets.object_upload import ObjectUpload
from p2pfs.gateway.s3.handlers import access_control, bucket_settings, list_objects, multipart, object_lock
from p2pfs.ledger.rows import RowKey, Txn
from p2pfs.s3_formats.error_codes import S3Error
from tests.unit.gateway.buckets.local_node import BUCKET, LocalNode

HOLD = b"<LegalHold><Status>ON</Status></LegalHold>"
TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
ONE, TWO = "1" * 32, "2" * 32


@pytest.fixture
def node(tmp_path: Path) -> Iterator[LocalNode]:
    with contextlib.closing(LocalNode(tmp_path, versioning="Enabled", lock={"is_on": True})) as node:
        yield node


def outcome(run: Callable[[], object]) -> str:
    try:
        run()
    except S3Error as error:
        return error.code
    return "OK"


def rounds(node: LocalNode) -> Iterator[Callable[[Callable[[], object], Callable[[], object]], tuple[str, str]]]:
    """Yield a function that runs a race and returns both outcomes, until the rival has come last. The bucket is empty.
    """
    is_last = False

    def race(first: Callable[[], object], rival: Callable[[], object]) -> tuple[str, str]:
        nonlocal is_last
        second: list[str] = []
        node.rival, node.rival_after = lambda: second.append(outcome(rival)), point
        result = outcome(first)
        node.rival, is_last = None, not second
        return result, second[0] if second else outcome(rival)

    for point in itertools.count():  # noqa: B007 - `race` reads it
        if is_last:
            return
        node.replace_rows()
        yield race


@pytest.mark.trouble
@pytest.mark.parametrize("is_null", [False, True])
@pytest.mark.parametrize("is_promoted", [False, True])
def test_a_version_can_be_used_while_it_moves(node: LocalNode, is_promoted: bool, is_null: bool) -> None:
    def hold(query: dict[str, str]) -> None:
        object_lock.legal_hold(node.request("PUT", query, HOLD))
        assert node.backend.object(BUCKET, "k", query["versionId"]).lock == {"hold": True}

    def delete(query: dict[str, str]) -> None:
        node.backend.delete_version(BUCKET, "k", query["versionId"])
        assert "mine" not in [it.cid for it in node.history()]

    def listed(query: dict[str, str]) -> None:
        page = cast(bytes, list_objects.versions(node.request("GET", {})).content).decode()
        assert page.count(f"<VersionId>{query['versionId']}<") == page.count("<IsLatest>true") == 1

    for use in (hold, delete, listed):
        for race in rounds(node):
            node.backend.update_bucket(node.backend.bucket(BUCKET), versioning="Suspended" if is_null else "Enabled")
            query = {"versionId": node.put(cid="mine").version_id}
            node.backend.update_bucket(node.backend.bucket(BUCKET), versioning="Enabled")
            newer = node.put().version_id if is_promoted else ""
            assert race(
                lambda: use(query),  # noqa: B023 - called at once
                lambda: node.backend.delete_version(BUCKET, "k", newer) if newer else node.put(),  # noqa: B023
            ) == ("OK", "OK")


def test_tags_go_to_the_version_that_is_current(tmp_path: Path) -> None:
    with contextlib.closing(LocalNode(tmp_path)) as node:
        def overwrite() -> None:
            node.now_ms += 1
            node.put(cid="new")

        for race in rounds(node):
            node.put()
            assert race(lambda: bucket_settings.tagging(node.request("PUT", {}, TAGS)), overwrite) == ("OK", "OK")
            assert [it.cid for it in node.history()] == ["new"]


@pytest.mark.trouble
@pytest.mark.parametrize("has_marker", [False, True])
@pytest.mark.parametrize("action", ["put", "delete", "batch"])
def test_a_write_does_not_overlook_a_new_delete_marker(node: LocalNode, action: str, has_marker: bool) -> None:
    def delete() -> None:
        node.backend.delete(BUCKET, "k")

    writes: dict[str, Callable[[], object]] = {
        "put": node.put, "delete": delete,
        "batch": lambda: list(delete_all(node, node.backend, BUCKET, [DeleteOp("k"), DeleteOp("k2")])),
    }
    for race in rounds(node):
        if has_marker:
            delete()
        race(writes[action], delete)
        ids = [it.id for it in node.history()]
        assert len(ids) == 2 + has_marker and ids == sorted(set(ids), reverse=True)


def test_no_version_becomes_current_below_a_new_delete_marker(node: LocalNode) -> None:
    for race in rounds(node):
        node.put()
        marker = cast(Object, node.backend.delete(BUCKET, "k")).version_id
        race(lambda: node.backend.delete_version(BUCKET, "k", marker), lambda: node.backend.delete(BUCKET, "k"))  # noqa: B023
        assert outcome(lambda: node.backend.object(BUCKET, "k")) == "NoSuchKey"


def test_a_clock_that_is_behind_does_not_reuse_a_version_id(node: LocalNode) -> None:
    node.put()
    node.now_ms -= 500
    deleted = node.put().version_id
    node.backend.delete_version(BUCKET, "k", deleted)
    node.now_ms += 1
    assert node.put().version_id != deleted


def test_a_setting_is_checked_against_one_that_was_changed_meanwhile(node: LocalNode) -> None:
    suspend = b"<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>"
    lock = b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>"
    block = b"<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls></PublicAccessBlockConfiguration>"
    for race in rounds(node):
        node.change(Txn(((bucket_row_key(BUCKET), '{"at":1,"versioning":"Enabled"}'),)))
        assert sorted(race(
            lambda: bucket_settings.versioning(node.request("PUT", {}, suspend)),
            lambda: object_lock.configuration(node.request("PUT", {}, lock)),
        )) == ["InvalidBucketState", "OK"]
    for race in rounds(node):
        node.backend.update_bucket(node.backend.bucket(BUCKET), block={})
        assert race(
            lambda: access_control.policy(node.request("DELETE", {})),
            lambda: access_control.public_access_block(node.request("PUT", {}, block)),
        ) == ("OK", "OK")


def test_a_bucket_is_not_deleted_with_a_setting_that_was_not_authorized(node: LocalNode) -> None:
    def authorize() -> None:
        if node.backend.bucket(BUCKET).quota:
            raise S3Error("AccessDenied")

    for race in rounds(node):
        node.change(Txn(((bucket_row_key(BUCKET), '{"at":1}'),)))
        assert race(
            lambda: node.backend.delete_bucket(BUCKET, authorize),
            lambda: node.backend.change_bucket(BUCKET, lambda _: {"quota": 1}),
        ) in (("AccessDenied", "OK"), ("OK", "NoSuchBucket"))


def cid_of(etag: str) -> str:
    return str(CID(RAW, multihash(SHA2_256, etag.encode())))


class Upload:
    """A multipart upload of the key `k` with the parts 1 and 2."""

    def __init__(self, node: LocalNode, **headers: str) -> None:
        self._node = node
        created = cast(bytes, multipart.create(node.request("POST", {}, b"", **headers)).content).decode()
        self.query = {"uploadId": re.findall("<UploadId>(.*)</UploadId>", created)[0]}
        self.row_key = RowKey(UPLOAD, BUCKET, "k", upload_number(self.query["uploadId"]))
        self.put_part(1, ONE)
        self.put_part(2, TWO)

    def put_part(self, number: int, etag: str) -> None:
        part = Object("", 0, 1, number, cid=cid_of(etag), etag=etag, size=1)
        request = self._node.request("PUT", self.query)
        multipart._write_part(request, ObjectUpload(self._node, BUCKET), self.row_key, part)

    def complete(self, number: int = 1, etag: str = ONE) -> Any:
        part = f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
        body = f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode()
        return multipart.complete(self._node.request("POST", self.query, body)).headers["x-amz-version-id"]

    def abort(self) -> None:
        multipart.abort(self._node.request("DELETE", self.query))

    def expire(self) -> None:
        """Abort it as a lifecycle rule does."""
        row = self._node.store.row(self.row_key)
        if row is None or isinstance(self._node.change(Txn(((row.row_key, None),), ((row.row_key, row.seq),))), RowKey):
            raise S3Error("NoSuchUpload")

    def complete_other(self) -> None:
        self.complete(2, TWO)

    def replace_part(self) -> None:
        self.put_part(1, TWO)


@pytest.mark.trouble
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(("other", "error", "leaves"), [
    ("abort", "NoSuchUpload", []), ("expire", "NoSuchUpload", []), ("complete_other", "NoSuchUpload", [TWO]),
    ("replace_part", "InvalidPart", []),
])
def test_of_a_completion_and_its_rival_one_fails(
    node: LocalNode, other: str, error: str, leaves: list[str], is_first: bool
) -> None:
    for race in rounds(node):
        upload = Upload(node)
        rival = getattr(upload, other)
        results = race(upload.complete, rival) if is_first else race(rival, upload.complete)[::-1]
        stored = [it.cid for it in node.history()]
        assert (results, stored) in ((("OK", "NoSuchUpload"), [cid_of(ONE)]), ((error, "OK"), [*map(cid_of, leaves)]))


def test_equal_completions_make_one_version_even_if_it_is_overwritten(node: LocalNode) -> None:
    for race in rounds(node):
        upload = Upload(node)
        assert race(upload.complete, upload.complete) == ("OK", "OK")
        [version] = node.history()
        node.put()
        assert upload.complete() == version.version_id
        assert not node.store.usage(PART, BUCKET).rows


def test_a_completion_survives_a_part_that_is_sent_again(node: LocalNode) -> None:
    for race in rounds(node):
        upload = Upload(node)
        assert race(upload.complete, lambda: upload.put_part(1, ONE))[0] == "OK"  # noqa: B023


def test_the_condition_of_a_new_upload_holds_until_it_is_completed(node: LocalNode) -> None:
    assert outcome(lambda: Upload(node, if_match="a")) == "NoSuchKey"
    first, second = Upload(node, if_none_match="*"), Upload(node, if_none_match="*")
    assert [outcome(first.complete), outcome(second.complete)] == ["OK", "PreconditionFailed"]
    [version] = node.history()
    assert "conditions" not in version.value()
    assert {outcome(lambda: Upload(node, if_none_match="*")), outcome(lambda: Upload(node, if_match="a"))} == {
        "PreconditionFailed"
    }
    first, second = Upload(node, if_match=version.etag), Upload(node, if_match=version.etag)
    assert [outcome(first.complete_other), outcome(second.complete)] == ["OK", "PreconditionFailed"]
