"""A node with static websites."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

import pytest

from devtools.harness.cluster import Node, free_port
from devtools.harness.s3 import S3Response, send
from tests.cluster import buckets

INDEX = {"IndexDocument": {"Suffix": "index.html"}}


class Sites:
    def __init__(self, node: Node) -> None:
        self.node, self.s3 = node, buckets.boto(node)
        self.port, self.s3_port, self.http_port = (
            int(node.options[name].rpartition(":")[2]) for name in ("s3.website_listen", "s3.listen", "gateway.listen")
        )

    def make(self, bucket: str, website: dict[str, Any], *keys: str, is_public: bool = True) -> None:
        """Create a site whose objects hold their own keys."""
        self.s3.create_bucket(Bucket=bucket)
        self.s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration=website)
        for key in keys:
            self.s3.put_object(Bucket=bucket, Key=key, Body=key.encode(), ContentType="text/html")
        if is_public:
            self.publish(bucket)

    def publish(self, bucket: str, *more: dict[str, Any]) -> None:
        allow = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
        self.s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": [allow | it for it in ({}, *more)]}))

    def get(self, bucket: str, target: str, headers: Mapping[str, str] = {}, method: str = "GET") -> S3Response:
        return send(self.port, method, target, headers={"Host": f"{bucket}.sites.test:81", **headers})

    def see(self, bucket: str, target: str, headers: Mapping[str, str] = {}) -> tuple[int, str]:
        """Return the status with the Location, the code of a generated error page, or the body."""
        response = self.get(bucket, target, headers)
        is_generated = "Content-Security-Policy" in response.headers
        text = response.headers["x-amz-error-code"] if is_generated else response.body.decode()
        return response.status, response.headers.get("Location", text)


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sites]:
    with buckets.serving(
        tmp_path_factory.mktemp("sites"), s3__website_listen=f"127.0.0.1:{free_port()}",
        s3__website_domains="sites.test localhost", gateway__listen=f"127.0.0.1:{free_port()}",
        gateway__names="files.example.test",
    ) as cluster:
        yield Sites(cluster[0])
