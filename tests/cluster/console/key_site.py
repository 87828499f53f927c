"""A node with buckets and limited access keys."""

import itertools
import json
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

import pytest

from devtools.harness.s3 import ACCESS, SECRET, S3Client
from devtools.harness.webhook import Receiver, receiving
from p2pfs.gateway.common.node_client import NodeClient
from tests.cluster import buckets
from tests.cluster.http.files_client import Files
from tests.cluster.http.http_client import HttpResponse, http_request

pytestmark = pytest.mark.trouble
FORM = "application/x-www-form-urlencoded"


def policy(bucket: str, *statements: tuple[str, str, str, dict[str, Any]]) -> str:
    return json.dumps({"Statement": [
        {"Effect": effect, "Principal": "*", "Action": [f"s3:{it}" for it in actions.split()],
         "Resource": f"arn:aws:s3:::{bucket}{keys}", **({"Condition": condition} if condition else {})}
        for effect, actions, keys, condition in statements
    ]}) if statements else ""


class Site(Files):
    """A node's console, used with tokens."""

    receiver: Receiver
    _numbers = itertools.count()

    @property
    def origin(self) -> str:
        return self.url.removesuffix("/api/v1/")

    def log_in(self, access_key: str, secret: str = SECRET, **headers: str) -> HttpResponse:
        form = urlencode({"access_key": access_key, "secret_key": secret}).encode()
        return http_request(f"{self.origin}/login", "POST", form, Content_Type=FORM, **headers)

    def key(self, role: str, **limits: Any) -> Login:
        name = f"{role}-{next(self._numbers)}"
        fields = {"role": role, "access_key": name, "secret_key": SECRET, **limits}
        self.json("POST", "keys", json.dumps(fields).encode(), 201)
        return Login(self, name)

    def s3(self, access_key: str = ACCESS, secret: str = SECRET) -> S3Client:
        return S3Client([int(self.node.options["s3.listen"].partition(":")[2])], secret, access_key)


class Login:
    """A browser that is logged in with an access key."""

    def __init__(self, site: Site, name: str) -> None:
        self.site, self.name = site, name
        cookie = site.log_in(name).headers["Set-Cookie"].partition(";")[0]
        self.token = cookie.partition("=")[2]
        self.headers = {"Cookie": cookie, "Origin": site.origin}

    def __call__(self, method: str, route: str, body: Any = None, **query: Any) -> HttpResponse:
        url = f"{self.site.origin if route.startswith('/') else self.site.url}{route}?{urlencode(query)}"
        return http_request(url, method, json.dumps(body).encode() if isinstance(body, dict) else body, **self.headers)

    def rows(self, path: str, **query: Any) -> list[dict[str, Any]]:
        return list(json.loads(self("GET", "folder", path=path, **query).body).get("rows", []))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("login")
    with receiving() as receiver, buckets.serving(
        folder, gateway__listen="127.0.0.1:0", gateway__anonymous="read", gateway__trusted_proxies="127.0.0.1",
        log__access=str(folder / "access.log"), s3__webhooks=f"main {receiver.url}",
    ) as (node,):
        site = Site(node)
        site.receiver = receiver
        with NodeClient(str(node.control)) as site.client:
            yield site


@pytest.fixture(scope="module")
def s3(site: Site) -> Any:
    return buckets.boto(site.node)
