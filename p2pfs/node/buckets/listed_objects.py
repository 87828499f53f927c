"""Describes objects for the listings of clients."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from p2pfs import errors
from p2pfs.core.buckets import encryption
from p2pfs.core.buckets.names import version_name
from p2pfs.core.buckets.rows import Object, object_of
from p2pfs.core.meta.ledger import Row
from p2pfs.node.buckets.encryption import content_of
from p2pfs.node.keys.master_keys import MasterKeys


def listed_objects(keys: MasterKeys, rows: Iterable[Row], with_keys: bool) -> Iterator[dict[str, Any]]:
    """Yield the fields of each version. `with_keys` adds what is needed to decrypt it, or the error."""
    last_key = None
    unavailable: dict[str, str] = {}
    for row in rows:
        obj = object_of(row)
        fields = {
            "name": obj.key, "cid": obj.cid or None, "size": obj.length, "created": obj.at / 1000,
            "version": obj.version_id, "is_latest": obj.key != last_key, "is_encrypted": bool(obj.encryption),
        }
        if obj.is_private:
            fields["is_private"] = True
        if obj.encryption:
            ref = version_name(row.row_key.bucket, obj.key, obj.id)
            fields |= {"encryption": encryption.mode(obj.encryption), "ref": ref}
            if with_keys and encryption.is_managed(obj.encryption):
                fields |= _content_or_error(keys, obj, unavailable)
        yield fields
        last_key = obj.key


def _content_or_error(keys: MasterKeys, obj: Object, unavailable: dict[str, str]) -> dict[str, Any]:
    """`unavailable` collects the errors by master key, so that the members are asked only once for each."""
    master = str(obj.encryption.get("master"))
    if master not in unavailable:
        try:
            return {"content": content_of(keys, obj).to_wire()}
        except errors.Corrupt as error:
            return {"error": str(error)}
        except errors.Unready as error:
            unavailable[master] = str(error)
    return {"error": unavailable[master]}
