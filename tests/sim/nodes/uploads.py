"""The ways in which a gateway or a client writes an object."""

import json

import gevent

from p2pfs.core.buckets.rows import OBJECT
from p2pfs.core.meta.ledger import RowKey, Txn
from p2pfs.core.protocol import object_batch
from tests.sim.nodes.clusters import (
    leaves,
)

KEY, DATA = RowKey(OBJECT, "bkt", "late"), leaves(2)


def upload(client, pause_s=0):
    """Store DATA, and return the change that would commit it."""
    content = client.uploads.store_object(lambda _: (gevent.sleep(pause_s) or it for it in [DATA]), "bkt")
    return Txn(((KEY, json.dumps({name: it for name, it in content._asdict().items() if it != ""})),))


WRITES = {
    "CHANGE": lambda client: client.ledger.change(upload(client)),
    "WRITE": lambda client, content=DATA[:99999]: client.transport.call(
        "WRITE", object_batch.pack([(Txn(((KEY, "{}"),)).to_wire(), content)])
    ),
    "PUTOBJECTS": lambda client, content=DATA[:999]: client._calls.request(
        client._deadline(), "PUTOBJECTS", "bkt", body=object_batch.pack([("late", content)])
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
