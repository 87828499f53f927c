"""A sequential model of one S3 key: its versions with their tags and locks, and its multipart uploads.

It follows Amazon's reference and shares no code with p2pfs. A result is a value or an error code, so an error that the
model does not give makes a history non-linearizable. `key_clients.py` records the histories.
"""

import hashlib
import math
from dataclasses import dataclass
from typing import Any, NamedTuple

OK, NULL = "OK", "null"
READS = frozenset(("get", "get_tag", "list", "list_parts", "list_uploads"))


class Version(NamedTuple):
    """A version, or a delete marker if it has no ETag."""

    id: str | None
    """None if no response has told it."""
    etag: str = ""
    upload: str = ""
    tag: str = ""
    hold: bool = False
    until: str = ""


class Key(NamedTuple):
    """The state of a key."""

    versions: tuple[Version, ...] = ()
    """Newest first."""
    uploads: frozenset[tuple[str, str]] = frozenset()
    """The ID of each upload and the ETag of its only part, which is empty until that is uploaded."""


def completed_etag(part_etag: str) -> str:
    """Return the ETag of an object with this one part."""
    return hashlib.md5(bytes.fromhex(part_etag), usedforsecurity=False).hexdigest() + "-1"


@dataclass(slots=True)
class Request:
    """A request for one key, with its result. The method `_KIND` gives the next state and the right result."""

    kind: str
    called: float
    target: str = ""
    """The ID of a version or an upload. Without one, the current version is meant."""
    value: Any = ""
    condition: str = ""
    """`*` if the key must not exist, or else the ETag that it must have."""
    is_versioned: bool = True
    new_id: str | None = None
    """The ID of the version that it wrote, if that is known."""
    returned: float = math.inf
    result: Any = None

    @property
    def is_read(self) -> bool:
        """Whether it changed nothing, whenever it took effect."""
        return self.kind in READS or self.result not in (OK, None)

    def after(self, key: Key) -> tuple[Key, Any]:
        """Return the key's next state and the request's result."""
        outcome: tuple[Key, Any] = getattr(self, f"_{self.kind}")(key)
        return outcome

    # --- versions ------------------------------------------------------------------------------------

    def _add(self, key: Key, etag: str, upload: str = "") -> tuple[Key, str]:
        current = key.versions[0].etag if key.versions else ""
        if self.condition not in ("", current or "*"):
            return key, "PreconditionFailed" if current else "NoSuchKey"
        if not self.is_versioned:
            return key._replace(versions=(Version(NULL, etag, upload),) if etag else ()), OK
        # IDs rise in p2pfs, which listings rely on. This also keeps the search short.
        if self.new_id and any(it.id and it.id >= self.new_id for it in key.versions):
            return key, "an ID out of order"
        return key._replace(versions=(Version(self.new_id, etag, upload), *key.versions)), OK

    def _put(self, key: Key) -> tuple[Key, str]:
        return self._add(key, self.value)

    def _delete(self, key: Key) -> tuple[Key, str]:
        if not self.target:
            return self._add(key, "")
        if any(it.id == self.target and (it.hold or it.until) for it in key.versions):
            return key, "AccessDenied"
        return key._replace(versions=tuple(it for it in key.versions if it.id != self.target)), OK

    def _find(self, key: Key) -> Version | str:
        """Return the version that the request addresses, or an error code."""
        if not self.target:
            return key.versions[0] if key.versions and key.versions[0].etag else "NoSuchKey"
        found = next((it for it in key.versions if it.id == self.target), None)
        return "NoSuchVersion" if found is None else found if found.etag else "MethodNotAllowed"

    def _update(self, key: Key, **fields: Any) -> tuple[Key, str]:
        if isinstance(found := self._find(key), str):
            return key, found
        if fields.get("until", found.until) < found.until:
            return key, "AccessDenied"
        return key._replace(versions=tuple(it._replace(**fields) if it is found else it for it in key.versions)), OK

    def _tag(self, key: Key) -> tuple[Key, str]:
        return self._update(key, tag=self.value)

    def _hold(self, key: Key) -> tuple[Key, str]:
        return self._update(key, hold=self.value)

    def _retain(self, key: Key) -> tuple[Key, str]:
        return self._update(key, until=self.value)

    def _acl(self, key: Key) -> tuple[Key, str]:
        return self._update(key)

    def _get(self, key: Key) -> tuple[Key, Any]:
        found = self._find(key)
        return key, found if isinstance(found, str) else [(found.id, found.etag, found.hold, found.until)]

    def _get_tag(self, key: Key) -> tuple[Key, Any]:
        found = self._find(key)
        return key, found if isinstance(found, str) else [(found.id, found.tag)]

    def _list(self, key: Key) -> tuple[Key, Any]:
        return key, [(it.id, it.etag, not index) for index, it in enumerate(key.versions)]

    # --- multipart uploads ---------------------------------------------------------------------------

    def _with_part(self, key: Key, part: str | None) -> Key:
        """Set the upload's part, or end the upload if that is None."""
        others = frozenset(it for it in key.uploads if it[0] != self.target)
        return key._replace(uploads=others if part is None else others | {(self.target, part)})

    def _create(self, key: Key) -> tuple[Key, str]:
        return self._with_part(key, ""), OK

    def _part(self, key: Key) -> tuple[Key, str]:
        return (self._with_part(key, self.value), OK) if self.target in dict(key.uploads) else (key, "NoSuchUpload")

    def _abort(self, key: Key) -> tuple[Key, str]:
        return (self._with_part(key, None), OK) if self.target in dict(key.uploads) else (key, "NoSuchUpload")

    def _complete(self, key: Key) -> tuple[Key, str]:
        etag, part = completed_etag(self.value), dict(key.uploads).get(self.target)
        if part is None:
            is_retry = any((it.upload, it.etag) == (self.target, etag) for it in key.versions)
            return key, OK if is_retry else "NoSuchUpload"
        if part != self.value:
            return key, "InvalidPart"
        completed, result = self._add(key, etag, self.target)
        return self._with_part(completed, None) if result == OK else key, result

    def _list_parts(self, key: Key) -> tuple[Key, Any]:
        part = dict(key.uploads).get(self.target)
        return key, "NoSuchUpload" if part is None else (part,) if part else ()

    def _list_uploads(self, key: Key) -> tuple[Key, Any]:
        return key, frozenset(upload for upload, _ in key.uploads)
