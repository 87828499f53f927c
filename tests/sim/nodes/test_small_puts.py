"""The node builds the rows of small objects in batches, and the gateway takes over after a conflict."""

import pytest

from devtools.sim.gate import before
from tests.sim.nodes.buckets import with_bucket

VERSIONED = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


def versioned(folder):
    a, b = with_bucket(folder, [0, 0])
    assert a.s3("PUT", "/bkt", VERSIONED, {"versioning": ""}).status == 200
    return a, b


def test_versions_and_conditions_need_no_upload_of_their_own(folder):
    a, _ = versioned(folder)
    a.engine.uploads.open_upload = None
    first = a.s3("PUT", "/bkt/key", b"first", headers={"if-none-match": "*"})
    second = a.s3("PUT", "/bkt/key", b"second", headers={"if-match": first.headers["etag"]})
    third = a.s3("PUT", "/bkt/key", b"third")
    ids = [it.headers["x-amz-version-id"] for it in (first, second, third)]
    assert [a.s3("GET", "/bkt/key", query={"versionId": id}).body for id in ids] == [b"first", b"second", b"third"]


@pytest.mark.parametrize("is_planned", [False, True])
@pytest.mark.parametrize(("headers", "status", "left"), [({}, 200, b"mine"), ({"if-none-match": "*"}, 412, b"rival")])
def test_a_rival_is_noticed_before_and_after_the_node_has_read_the_key(folder, is_planned, headers, status, left):
    a, b = versioned(folder)
    step = (a.engine.proposer, "commit_all") if is_planned else (a.subjects.objects, "try_puts")
    before(*step, lambda: b.s3("PUT", "/bkt/key", b"rival"))
    assert a.s3("PUT", "/bkt/key", b"mine", headers=headers).status == status
    assert b.s3("GET", "/bkt/key").body == left
    assert len(b.s3("GET", "/bkt", query={"versions": ""}).texts("}VersionId")) == 1 + (status == 200)
