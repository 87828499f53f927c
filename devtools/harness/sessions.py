"""Calls STS on loopback, signs S3 requests with sessions, and writes session policies."""

import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from devtools.harness.s3 import ACCESS, SECRET, S3Client, S3Response, send
from p2pfs.gateway.s3.signing import UNSIGNED_PAYLOAD
from p2pfs.s3_formats.access.policies import ARN


class Caller(S3Client):
    """A client of one server, with an access key or a session."""

    def __init__(self, port: int, access: str = ACCESS, secret: str = SECRET, token: str = "") -> None:
        super().__init__([port], secret, access)
        self.port, self.access, self.secret, self.token = port, access, secret, token

    def at(self, port: int) -> Caller:
        """Return a client of another server with the same credentials."""
        return Caller(port, self.access, self.secret, self.token)

    def sign(self, port: int, method: str, path: str, payload: str = UNSIGNED_PAYLOAD, query: Mapping[str, str] = {},
             headers: Mapping[str, str] = {}) -> dict[str, str]:
        """Return the headers of a signed request, including the session's token."""
        token = {"x-amz-security-token": self.token} if self.token else {}
        return super().sign(port, method, path, payload, query, {**headers, **token})

    def sign_for(self, service: str, method: str, body: bytes, headers: Mapping[str, str]) -> dict[str, str]:
        """Return the headers of a request for the path `/`, as botocore signs it for a service."""
        request = AWSRequest(method, f"http://127.0.0.1:{self.port}/", dict(headers), body)
        SigV4Auth(Credentials(self.access, self.secret, self.token), service, "us-east-1").add_auth(request)
        return dict(request.headers)

    def sts(self, service: str = "sts", /, **parameters: str) -> S3Response:
        """Call AssumeRole, or the `Action` among the parameters."""
        body = urlencode({"Action": "AssumeRole", "Version": "2011-06-15", **parameters}).encode()
        headers = self.sign_for(service, "POST", body, {"Content-Type": "application/x-www-form-urlencoded"})
        return send(self.port, "POST", "/", body, headers)

    def assume(self, **parameters: str) -> Caller:
        """Return a client with a new session. Raises RuntimeError."""
        response = self.sts(**parameters)
        if response.status != 200:
            raise RuntimeError(f"AssumeRole: {response.body!r}")
        return Caller(self.port, *(response.texts(it)[0] for it in ("AccessKeyId", "SecretAccessKey", "SessionToken")))


def statement(effect: str, actions: str, *resources: str, **elements: Any) -> dict[str, Any]:
    """Return a statement. `actions` are separated by spaces, and they and the resources lack their prefixes."""
    return {
        "Effect": effect, "Action": [f"s3:{it}" for it in actions.split()],
        "Resource": [ARN + it for it in resources or ("*",)], **elements,
    }


def policy(*statements: dict[str, Any]) -> str:
    """Return the text of a policy."""
    return json.dumps({"Version": "2012-10-17", "Statement": statements}, separators=(",", ":"))


def lakekeeper_policy(bucket: str, table: str, *more: dict[str, Any]) -> str:
    """Return a policy of the form that Lakekeeper sends for a writable table."""
    return policy(
        statement("Allow", "GetObject PutObject DeleteObject", f"{bucket}/{table}/", f"{bucket}/{table}/*",
                  Sid="TableAccess"),
        {"Sid": "ListBucketForFolder", "Effect": "Allow", "Action": "s3:ListBucket", "Resource": ARN + bucket,
         "Condition": {"StringLike": {"s3:prefix": f"{table}/*"}}},
        statement("Allow", "GetBucketLocation", bucket), *more,
    )


def polaris_policy(bucket: str, table: str) -> str:
    """Return a policy of the form that Apache Polaris sends for a writable table."""
    return policy(
        statement("Allow", "PutObject DeleteObject", f"{bucket}/{table}/*"),
        statement("Allow", "ListBucket", bucket, Condition={"StringLike": {"s3:prefix": [f"{table}/*"]}}),
        statement("Allow", "GetBucketLocation", bucket),
        statement("Allow", "GetObject GetObjectVersion", f"{bucket}/{table}/*"),
    )
