"""The requests with which the scale benchmarks fill, age and empty the bucket `bench` of a local S3 server."""

import base64
import contextlib
import hashlib
import http.client
import os
import statistics
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from devtools.harness.s3 import S3Client
from devtools.scale.measure import seconds_of

CLIENTS = 32
SMALL_BYTES = 1024
OBJECTS_PER_STRIPE = 200
PAGE = 1000


class BucketLoad:
    """All content is distinct."""

    def __init__(self, port: int) -> None:
        self.s3 = S3Client([port])
        self._port = port

    def send(self, method: str, keys: Sequence[object], size: int = 0, clients: int = 0) -> None:
        """Send a request for each key, on several connections."""
        def run(share: Sequence[object]) -> None:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=120)) as connection:
                for path in (f"/bench/{key}" for key in share):
                    connection.request(method, path, os.urandom(size), self.s3.sign(self._port, method, path))
                    body = (response := connection.getresponse()).read()
                    assert response.status < 300, body

        clients = clients or (CLIENTS if size <= SMALL_BYTES else 4)
        with ThreadPoolExecutor(clients) as threads:
            list(threads.map(run, [keys[it::clients] for it in range(clients)]))

    def fill(self, objects: int, stripe_bytes: int) -> None:
        """Put the small objects, whose keys are their numbers, and the large ones."""
        self.send("PUT", range(objects), SMALL_BYTES)
        self.send("PUT", [f"large{it}" for it in range(objects // OBJECTS_PER_STRIPE)], stripe_bytes)

    def age(self, objects: int) -> None:
        """Overwrite a twentieth of the small objects, and delete another."""
        self.send("PUT", range(0, objects, 20), SMALL_BYTES)
        self.delete(range(1, objects, 20))

    def delete(self, keys: Sequence[object]) -> None:
        """Use DeleteObjects, as clients do for a prefix or a bucket."""
        for first in range(0, len(keys), PAGE):
            listed = "".join(f"<Object><Key>{key}</Key></Object>" for key in keys[first : first + PAGE])
            body = f"<Delete><Quiet>true</Quiet>{listed}</Delete>".encode()
            md5 = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
            response = self.s3("POST", "/bench", body, {"delete": ""}, {"content-md5": md5})
            assert response.outcome == (200, ""), response.body

    def upload_part(self, key: object, size: int) -> partial[None]:
        """Begin an upload with one part, and return the function that completes it."""
        (id,) = self.s3("POST", path := f"/bench/{key}", query={"uploads": ""}).texts("}UploadId")
        etag = self.s3("PUT", path, os.urandom(size), {"uploadId": id, "partNumber": "1"}).headers["etag"]
        return partial(self._complete, path, id, f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>")

    def _complete(self, path: str, id: str, parts: str) -> None:
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode()
        assert self.s3("POST", path, body, {"uploadId": id}).outcome == (200, "")

    def list_ms(self) -> float:
        """Return the median time for a page of keys, from several places."""
        def list_after(key: str) -> None:
            assert len(self.s3("GET", "/bench", query={"list-type": "2", "start-after": key}).texts("}Key")) == PAGE

        return 1000 * statistics.median(seconds_of(partial(list_after, key)) for key in "12345")

    def read_and_write(self) -> None:
        """Get a small and a large object, and put one."""
        self.send("GET", [0, "large0"])
        self.send("PUT", [os.urandom(8).hex()], SMALL_BYTES)
