"""Finds out whether a REF that is no link leads into a pin that a client has encrypted.

A read does not ask first. It sends a `guarded` REF, and looks for the pin `behind` the node's refusal.
"""

import contextlib
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.client.encryption_secrets import Secrets
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.cluster.features import Feature
from p2pfs.formats.crypt import notes
from p2pfs.formats.ipld.cid import CID, begins_with_cid
from p2pfs.formats.version_refs import PIN_SCHEME, ShortCid
from p2pfs.pins.verbs import NOTES, READ, STAT, ByRef, Notes, ReadRange, Stat
lazy from p2pfs.client.download.get import describe
lazy from p2pfs.formats.crypt import directory_index, root_header, segments
lazy from p2pfs.formats.crypt.links import EncryptedLink
lazy from p2pfs.pins.batch_verbs import LOOKUP, Paths

_STORED_BYTES = "ipfs://", "/ipfs/", "sha256:"
"""These REFs mean the bytes that have this hash, whatever they are."""


class EncryptedPin(NamedTuple):
    """Where a REF leads."""

    ref: str
    root: CID
    path: tuple[str, ...]
    """From the root on. It need not exist."""
    sealed_notes: list[bytes]
    """Those of each pin that the REF may mean."""

    def link(self, calls: Calls, secrets: Secrets, deadline: Deadline) -> EncryptedLink:
        """Return the link that its store has returned. Raises Encrypted if only that link had the key, or Corrupt."""
        if wrapped := list(filter(notes.has_wrapped_key, self.sealed_notes)):
            for data in wrapped:
                if key := notes.unwrap_key(secrets.key_file(), data):
                    return EncryptedLink(self.root, self.path, "link", key)
            raise errors.Corrupt(f"{self.ref[:200]!r} was encrypted with another key file")
        link = self._link_in_header(calls, describe(calls, str(self.root), deadline)[0], deadline)
        if link is None:
            raise errors.Encrypted(
                f"{self.ref[:200]!r} is encrypted, and only its link opens it: give the p2pfs:{self.root}#... that "
                "its store printed. Before release 0.11, that was so with a key file or a passphrase too"
            )
        return link._replace(path=self.path)

    def stat(self, calls: Calls, deadline: Deadline) -> Stat:
        """Describe the root as far as that needs no key."""
        info = calls.call(deadline, STAT, ByRef(str(self.root)))
        info = info._replace(entries=None, sha256=None, encryption=self._needed_key(calls, info, deadline))
        if info.size is None:
            return info
        size = segments.plaintext_size(info.size)
        return info._replace(size=size, total_size=size)

    def _needed_key(self, calls: Calls, info: Stat, deadline: Deadline) -> str:
        if any(map(notes.has_wrapped_key, self.sealed_notes)):
            return "key-file"
        try:
            link = self._link_in_header(calls, info, deadline)
        except (errors.NotFound, errors.Unavailable, errors.Corrupt):  # damaged content can still be described
            return "client"
        return "link" if link is None else link.kind

    def _link_in_header(self, calls: Calls, info: Stat, deadline: Deadline) -> EncryptedLink | None:
        stream = f"{self.root}/{directory_index.NAME}" if info.type == "directory" else str(self.root)
        header = b"".join(calls.stream(deadline, READ, ReadRange(stream, 0, segments.HEADER_BYTES)))
        return root_header.link_of(self.root, header)


def guarded(calls: Calls, ref: str, deadline: Deadline) -> str:
    """Return the REF in a form for which the node gives no ciphertext. A bare CID does, for the readers of links."""
    if ref.startswith((SCHEME, *_STORED_BYTES)):
        return ref
    if not calls.pool.node_has(Feature.ENCRYPTED_PINS, deadline) and find(calls, ref, deadline):
        raise errors.Encrypted.by_client(ref)
    return PIN_SCHEME + ref if begins_with_cid(ref) else ref


def behind(calls: Calls, ref: str, error: errors.P2pfsError, deadline: Deadline) -> EncryptedPin | None:
    """Return the pin that explains Encrypted, or NotFound: a node cannot follow a path into an encrypted directory."""
    if isinstance(error, errors.Encrypted):
        return find(calls, ref, deadline)
    if ref.startswith((SCHEME, *_STORED_BYTES)):
        return None
    with contextlib.suppress(errors.NotFound, errors.Unavailable):  # the first error says more
        return _find_above(calls, ref, deadline)
    return None


def find(calls: Calls, ref: str, deadline: Deadline) -> EncryptedPin | None:
    """Return None if the REF means anything else. Raises what resolving it raises, such as NotFound."""
    found = examine(calls, ref, deadline)
    return found if isinstance(found, EncryptedPin) else None


def examine(calls: Calls, ref: str, deadline: Deadline) -> EncryptedPin | Notes | None:
    """Like `find`, but return the notes of other content if it has asked for them. A download needs those too."""
    if ref.startswith((SCHEME, *_STORED_BYTES)):
        return None
    try:
        found = calls.call(deadline, NOTES, ByRef(ref))
    except errors.NotFound as error:
        if pin := behind(calls, ref, error, deadline):
            return pin
        raise
    if not (sealed := _sealed(found)):
        return found
    if not found.path:
        return EncryptedPin(ref, found.cid, (), sealed)
    # The ciphertext happens to have this path too.
    if (pin := _find_above(calls, ref, deadline)) is None:
        raise errors.Encrypted.by_client(ref)
    return pin


def is_encrypted(calls: Calls, root: CID, deadline: Deadline) -> bool:
    """Return whether a CID is that of an encrypted pin."""
    return find(calls, str(root), deadline) is not None


def _find_above(calls: Calls, ref: str, deadline: Deadline) -> EncryptedPin | None:
    path = ref.removeprefix(PIN_SCHEME)
    head, slash, _ = path.partition("/")
    if not slash:
        return None
    # NOTES has synchronized the node already. But LOOKUP takes a short CID only after doing so itself.
    request = Paths([path], is_certain=ShortCid.parse(head) is not None)
    (found,) = calls.rows(deadline, LOOKUP, request)
    if found.root is None or found.is_encrypted is False:
        return None
    sealed = _sealed(calls.call(deadline, NOTES, ByRef(str(found.root))))
    names = tuple(filter(None, found.inside.split("/")))
    return EncryptedPin(ref, found.root, names, sealed) if sealed else None


def _sealed(found: Notes) -> list[bytes]:
    return list(filter(notes.are_sealed, (PinNotes.parse(text).data for text in found.notes)))
