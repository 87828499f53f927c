#!/usr/bin/env python3
"""Copy the current objects of an S3 bucket to another server, or compare the two buckets (MIGRATION.md).

SOURCE and TARGET are URLs of buckets, as http://old:9000/photos. The source's key is read from SOURCE_ACCESS_KEY_ID and
SOURCE_SECRET_ACCESS_KEY, the target's from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. The source is only read.
It needs botocore. Exit code 1: an object could not be copied, or differs.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import IO, Any
from urllib.parse import urlencode, urlsplit

import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.handlers import validate_ascii_metadata

HEADERS = ("CacheControl", "ContentDisposition", "ContentEncoding", "ContentLanguage", "ContentType", "Expires",
           "StorageClass")
THREADS = 8
BATCH_KEYS = 1000
MAX_MEMORY_BYTES = 32 * 1024 * 1024
"""For each thread; a larger object or part waits in a temporary file."""


class Bucket:
    """A bucket at a server."""

    def __init__(self, url: str, variable_prefix: str) -> None:
        parts = urlsplit(url)
        self.name = parts.path.strip("/")
        if parts.scheme not in ("http", "https") or not self.name or "/" in self.name:
            sys.exit(f"{url} is not the URL of a bucket, as http://old:9000/photos")
        access, secret = (os.environ.get(f"{variable_prefix}_{it}") for it in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY"))
        if not (access and secret):
            sys.exit(f"set {variable_prefix}_ACCESS_KEY_ID and {variable_prefix}_SECRET_ACCESS_KEY")
        self._client = botocore.session.get_session().create_client(
            "s3", os.environ.get(f"{variable_prefix}_REGION", "us-east-1"), aws_access_key_id=access,
            aws_secret_access_key=secret, endpoint_url=f"{parts.scheme}://{parts.netloc}",
            config=Config(s3={"addressing_style": "path"}, request_checksum_calculation="when_required",
                          response_checksum_validation="when_required"))
        for operation in ("PutObject", "CreateMultipartUpload"):  # MinIO and p2pfs take UTF-8
            self._client.meta.events.unregister(f"before-parameter-build.s3.{operation}", validate_ascii_metadata)

    def call(self, operation: str, **arguments: Any) -> Any:
        """An operation of botocore on this bucket."""
        return getattr(self._client, operation)(Bucket=self.name, **arguments)

    def keys(self) -> set[str]:
        """Of all current objects, empty folders included."""
        pages = self._client.get_paginator("list_objects_v2").paginate(Bucket=self.name)
        return {item["Key"] for page in pages for item in page.get("Contents", [])}

    def describe(self, key: str) -> tuple[str, int, dict[str, Any]]:
        """An object's ETag, its size, and its headers, metadata and tags as arguments of an upload."""
        head = self.call("head_object", Key=key)
        tags = self.call("get_object_tagging", Key=key)["TagSet"]
        properties = {name: _decoded(head.get(name)) for name in HEADERS} | {
            "Metadata": {name.lower(): _decoded(value) for name, value in head["Metadata"].items()},
            "Tagging": urlencode(sorted((tag["Key"], tag["Value"]) for tag in tags)),
        }
        kept = {name: value for name, value in properties.items() if value}
        return head["ETag"], head["ContentLength"], kept

    @contextlib.contextmanager
    def download(self, key: str, **arguments: Any) -> Iterator[tuple[IO[bytes], int]]:
        """The bytes as they are stored, in a file that an upload can read twice; and how many they are."""
        answer = self.call("get_object", Key=key, **arguments)
        with tempfile.SpooledTemporaryFile(MAX_MEMORY_BYTES) as file:
            shutil.copyfileobj(answer["Body"], file)
            file.seek(0)
            yield file, answer["ContentLength"]

    def sha256(self, key: str) -> str:
        """Of an object's content."""
        digest = hashlib.sha256()
        for piece in self.call("get_object", Key=key)["Body"].iter_chunks(1024 * 1024):
            digest.update(piece)
        return digest.hexdigest()


def _decoded(value: Any) -> Any:
    """botocore reads headers as Latin-1 and sends them as UTF-8."""
    if isinstance(value, str):
        with contextlib.suppress(UnicodeError):
            return value.encode("latin-1").decode()
    return value


def copy(source: Bucket, target: Bucket, key: str, is_in_target: bool) -> str:
    """Copy an object unless the target has the same. Returns what went wrong."""
    etag, size, properties = described = source.describe(key)
    if is_in_target and target.describe(key) == described:
        return ""
    if "-" not in etag or not size:
        with source.download(key, IfMatch=etag) as (file, _):
            target.call("put_object", Key=key, Body=file, **properties)
        return ""
    # The same parts give the same ETag, by which the next run knows that nothing has changed.
    upload = {"Key": key, "UploadId": target.call("create_multipart_upload", Key=key, **properties)["UploadId"]}
    parts: list[dict[str, Any]] = []
    while size > 0:
        number = len(parts) + 1
        with source.download(key, IfMatch=etag, PartNumber=number) as (file, part_size):
            answer = target.call("upload_part", PartNumber=number, Body=file, **upload)
        parts.append({"PartNumber": number, "ETag": answer["ETag"]})
        size -= part_size
    if size:
        return "its parts do not add up to its size"
    target.call("complete_multipart_upload", MultipartUpload={"Parts": parts}, **upload)
    return ""


def check(source: Bucket, target: Bucket, key: str, is_in_target: bool) -> str:
    """What differs between the two objects."""
    if not is_in_target:
        return "missing in the target"
    old, new = (bucket.describe(key)[2] | {"content": bucket.sha256(key)} for bucket in (source, target))
    return "; ".join(f"{name} was {old.get(name)!r}, is {new.get(name)!r}"
                     for name in sorted(old | new) if old.get(name) != new.get(name))


def count_problems(keys: set[str], work: Callable[[str], str]) -> int:
    """Do the work for each key, and print what it reports or raises."""
    def attempt(key: str) -> str:
        try:
            return work(key)
        except (BotoCoreError, ClientError, OSError) as error:
            return str(error)

    ordered, count = sorted(keys), 0
    with ThreadPoolExecutor(THREADS) as threads:
        for start in range(0, len(ordered), BATCH_KEYS):
            batch = ordered[start:start + BATCH_KEYS]
            for key, problem in zip(batch, threads.map(attempt, batch), strict=True):
                if problem:
                    print(f"{key}: {problem}", flush=True)
                    count += 1
    return count


def main() -> None:
    """Copy or check."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("action", choices=("copy", "check"))
    parser.add_argument("source", metavar="SOURCE")
    parser.add_argument("target", metavar="TARGET")
    parser.add_argument("--delete", action="store_true", help="copy also deletes objects that only the target has")
    options = parser.parse_args()
    if options.delete and options.action != "copy":
        parser.error("--delete goes with copy")
    source, target = Bucket(options.source, "SOURCE"), Bucket(options.target, "AWS")
    old, new = source.keys(), target.keys()
    if options.delete and new and not old:  # the source may have been emptied, or lost its volume
        sys.exit("the source has no objects, so --delete would remove everything in the target")
    work = copy if options.action == "copy" else check
    problems = count_problems(old, lambda key: work(source, target, key, key in new))
    if options.action == "check":
        problems += count_problems(new - old, lambda _: "only in the target")
    elif options.delete and not problems:
        for key in sorted(new - old):
            target.call("delete_object", Key=key)
    print(f"{len(old)} objects, {problems} {'failed' if options.action == 'copy' else 'differ'}")
    sys.exit(bool(problems))


if __name__ == "__main__":
    try:
        main()
    except (BotoCoreError, ClientError) as error:
        sys.exit(str(error))
