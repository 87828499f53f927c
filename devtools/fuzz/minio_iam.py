"""Fuzz targets for MinIO's IAM export."""

import contextlib

from p2pfs import errors
from p2pfs.client.minio_iam import Export, Rights, greatest
from p2pfs.protocol import wire


def parse_documents(data: bytes) -> Export:
    """Read all files from one JSON object, since few mutations pass the checksums of a zip file."""
    return Export(wire.parse_json(data, dict))


def check_export(export: Export) -> None:
    """Each key is skipped or mapped, and a limit is never exceeded."""
    for name in export.access_keys:
        with contextlib.suppress(errors.UsageError):
            export.credentials(name)
            policies, user = export.policies(name, "root"), export.user_of(name)
            rights, _ = greatest(policies, user, Rights())
            assert rights.buckets or not rights.prefix
            rights, _ = greatest(policies, user, Rights("read", ("one",), "in/"))
            assert rights[:2] == ("read", ("one",)) and rights.prefix.startswith("in/")
