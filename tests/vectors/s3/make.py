"""Generates signed.json: requests signed by botocore and minio-py, which share no code with p2pfs.

    python -m venv .oracle && .oracle/bin/pip install 'botocore==1.45.*' minio
    .oracle/bin/python tests/vectors/s3/make.py

Run from the checkout. A case is a request as a server sees it: raw path and query, and lowercase header names.
"""

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.parse import quote, urlsplit

from botocore import auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from minio import signer
from minio.credentials import Credentials as MinioCredentials

HERE = Path(__file__).parent
ACCESS, SECRET = "key/with/slashes", "secret+/="
NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
HOST = "127.0.0.1:4881"
KEYS = ["plain", "a b+c", "ünï/çödé~", "(1)!*'$&=@:,;", "//double//", "per%20cent", "../..", "tab\tand\nline"]
QUERIES = ["", "uploads", "list-type=2&prefix=a%2Fb&delimiter=%2F&encoding-type=url", "partNumber=2&uploadId=x%2By",
           "response-content-disposition=attachment%3B%20filename%3D%22a%20b.txt%22", "tagging&x-id=GetObjectTagging",
           "select&select-type=2"]
HEADERS = {"Content-Type": "text/plain; charset=utf-8", "x-amz-meta-1": "  one   two  ", "x-amz-meta-a": "à la carte"}


def requests() -> Iterator[tuple[str, str, dict[str, str]]]:
    """Yield the method, URL and headers of each request to sign."""
    for number, key in enumerate(KEYS):
        yield "GET", f"http://{HOST}/bucket/{quote(key, safe='/~')}", {}
        yield "PUT", f"http://{HOST}/bucket/{quote(key, safe='/~')}", HEADERS if number % 2 else {"x-amz-meta-n": "1"}
    yield "GET", f"http://{HOST}/bucket?list-type=2&prefix=a", {}
    for query in QUERIES:
        yield "GET", f"http://{HOST}/bucket/key" + (f"?{query}" if query else ""), {}


def by_botocore(kind: str, signer: Any, method: str, url: str, headers: dict[str, str]) -> dict[str, Any]:
    """Sign a request with one of botocore's signers."""
    path = urlsplit(url).path
    auth_path = f"{path}/" if path.count("/") == 1 else path  # the path that botocore's client signs in version 2
    request = AWSRequest(method, url, dict(headers), b"", auth_path=auth_path)
    signer.add_auth(request)
    prepared = request.prepare()
    sent = {name.lower(): value if isinstance(value, str) else value.decode()
            for name, value in prepared.headers.items()}
    if "Query" in type(signer).__name__:  # a user of the presigned URL sends only the original headers
        sent = {name: value for name, value in sent.items() if name in {key.lower() for key in headers}}
    return case(f"botocore {kind}", method, prepared.url, sent)


def by_minio(method: str, url: str, headers: dict[str, str]) -> dict[str, Any]:
    """Sign a request in its headers with minio-py."""
    sha256 = "UNSIGNED-PAYLOAD"
    own = {**headers, "Host": HOST, "x-amz-content-sha256": sha256, "x-amz-date": NOW.strftime("%Y%m%dT%H%M%SZ")}
    signed = signer.sign_v4_s3(method=method, url=urlsplit(url), region="US", headers=own, date=NOW,
                               credentials=MinioCredentials(ACCESS, SECRET), content_sha256=sha256)
    return case("minio v4 header", method, url, {name.lower(): value for name, value in signed.items()})


def by_minio_in_url(method: str, url: str) -> dict[str, Any]:
    """Presign a URL with minio-py."""
    signed = signer.presign_v4(method=method, url=urlsplit(url), region="us-east-1", date=NOW, expires=600,
                               credentials=MinioCredentials(ACCESS, SECRET))
    return case("minio v4 url", method, signed.geturl(), {})


def with_empty_values(url: str) -> str:
    """Add `=` to parameters without a value, as MinIO's clients do: `?uploads=`."""
    path, mark, query = url.partition("?")
    return path + mark + "&".join(part if "=" in part else f"{part}=" for part in query.split("&") if part)


def case(by: str, method: str, url: str, headers: dict[str, str]) -> dict[str, Any]:
    """Return one case of signed.json."""
    parts = urlsplit(url)
    sent = {name: value.encode().decode("latin-1") for name, value in {"host": HOST, **headers}.items()}
    return {"by": by, "method": method, "path": parts.path, "query": parts.query, "headers": sent}


def main() -> None:
    """Write signed.json."""
    credentials = Credentials(ACCESS, SECRET)
    cases = []
    with (mock.patch.object(auth, "get_current_datetime", return_value=NOW),
          mock.patch("time.time", NOW.timestamp)):
        for method, url, headers in requests():
            cases += [
                by_botocore("v4 header", auth.S3SigV4Auth(credentials, "s3", "p2pfs"), method, url, headers),
                by_botocore("v4 url", auth.S3SigV4QueryAuth(credentials, "s3", "us-east-1", 600), method, url, headers),
                by_botocore("v2 header", auth.HmacV1Auth(credentials), method, url, headers),
                by_botocore("v2 url", auth.HmacV1QueryAuth(credentials, 600), method, url, headers),
                by_minio(method, with_empty_values(url), headers),
                by_minio_in_url(method, with_empty_values(url)),
            ]
    document = {"access_key": ACCESS, "secret": SECRET, "now": NOW.isoformat(), "cases": cases}
    (HERE / "signed.json").write_text(json.dumps(document, indent=0, ensure_ascii=False) + "\n")


if __name__ == "__main__":
    main()
