"""The ways in which a gateway or a client writes an object."""

import contextlib

import gevent

from devtools.harness.all_verbs import send_raw
from p2pfs.buckets.gateway_verbs import SmallPut, UploadRequest
from p2pfs.buckets.rows import OBJECT, Object
from p2pfs.gateway.buckets.object_upload import SmallObjects
from p2pfs.ledger.rows import RowKey, Txn
from p2pfs.protocol import object_batch
from tests.sim.nodes.clusters import (
    leaves,
)

KEY, DATA = RowKey(OBJECT, "bkt", "late"), leaves(2)


class OpenUpload(contextlib.ExitStack):
    """Content that is written as by a gateway, and waits for its row until this is closed."""

    def __init__(self, client, data=DATA, pause_s=0):
        super().__init__()
        self._stream = self.enter_context(client.uploads.open_upload(UploadRequest("bkt")))
        self.content = self._stream.write(lambda _: (gevent.sleep(pause_s) or it for it in [data])).content

    def commit(self, seen=()):
        return self._stream.commit(Txn(((KEY, Object(KEY.key, 0, 0, 0).with_content(self.content).value()),), seen))


def write_without_row(client, content):
    with OpenUpload(client, content) as upload:
        return upload.content.cid


def write_small(client, content=DATA[:99999]):
    return SmallObjects(client).write(SmallPut("bkt", KEY.key, "{}", client.ledger.find_bucket("bkt").seq), content)


WRITES = {
    "UPLOAD": lambda client, content=DATA: OpenUpload(client, content).commit(),
    "WRITEOBJECTS": write_small,
    "PUTOBJECTS": lambda client, content=DATA[:999]: send_raw(
        client, "PUTOBJECTS", "bkt", body=object_batch.pack([("late", content)])
    ),
}


def put_in_parts(machine, key, parts):
    (id,) = machine.s3("POST", path := f"/bkt/{key}", query={"uploads": ""}).texts("}UploadId")
    listed = ""
    for number, part in enumerate(parts, 1):
        etag = machine.s3("PUT", path, part, {"uploadId": id, "partNumber": str(number)}).headers["etag"]
        listed += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
        gevent.sleep(2)
    body = f"<CompleteMultipartUpload>{listed}</CompleteMultipartUpload>".encode()
    assert machine.s3("POST", path, body, {"uploadId": id}).status == 200
