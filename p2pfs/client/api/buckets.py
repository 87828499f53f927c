"""Client methods that create and delete buckets, and list their objects."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from p2pfs import errors
from p2pfs.client.answers import Bucket
from p2pfs.client.api.list_and_remove import NamesApi
from p2pfs.client.argument_checks import checks_arguments
from p2pfs.client.bucket_answers import ObjectVersion
from p2pfs.client.json_parsing import parse_line
from p2pfs.core.protocol import wire


@checks_arguments
class BucketsApi(NamesApi):
    """Operations on buckets that need no S3 gateway."""

    def create_bucket(self, name: str, *, object_lock: bool = False) -> Bucket:
        """Create a private bucket. `object_lock` turns on Object Lock and versioning.

        Raises UsageError for an invalid name, and Refused if the bucket exists.
        """
        return self._change_bucket("CREATEBUCKET", {"bucket": name, "object_lock": bool(object_lock)})

    def delete_bucket(self, name: str, *, dry_run: bool = False, role: str | None = None) -> Bucket:
        """Delete an empty bucket with its settings and unfinished uploads. `role` lowers the caller's rights.

        Raises NotFound, Refused if it has objects, versions or delete markers, and Forbidden if it has settings and the
        role is not admin.
        """
        return self._change_bucket("DELETEBUCKET", {"bucket": name, "dry_run": bool(dry_run), "role": role})

    def _change_bucket(self, verb: str, request: dict[str, Any]) -> Bucket:
        try:
            return parse_line(Bucket, self._calls.body(self._deadline(), verb, wire.dump_json(request)))
        except errors.UnknownVerb:
            raise errors.UnknownVerb(f"the node is of an older version without {verb}; upgrade it") from None

    def objects(self, prefix: str, *, versions: bool = False) -> Iterator[ObjectVersion]:
        """Stream the objects whose names begin with `s3://BUCKET/PREFIX`, by key. Raises NotFound.

        `versions` adds older versions and delete markers, newest first.
        """
        return self._rows(ObjectVersion, "LISTOBJECTS", {"prefix": prefix, "versions": bool(versions)})
