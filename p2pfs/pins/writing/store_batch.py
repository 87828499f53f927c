"""Handles PUTPINS, which stores many small files as versions of their names. They share their syncs and messages."""

import functools
import hashlib
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.upload import Uploads
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.json_records import decode
from p2pfs.formats.source_notes import SourceNotes
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins.batch_verbs import PUTPINS, SmallPin, SmallPinOptions
from p2pfs.pins.overlaps import Inside
from p2pfs.pins.verbs import StoreOptions
from p2pfs.pins.versions import Versions, checked_name
from p2pfs.pins.writing.caller import Caller
from p2pfs.pins.writing.directory_editor import DirectoryEditor
from p2pfs.pins.writing.version_writer import VersionWriter
from p2pfs.protocol import object_batch
from p2pfs.protocol.verbs import MAX_SMALL
from p2pfs.transfers.records import ingest_progress, reading_own_blocks

_PRIVATE = SourceNotes(private=("",)).encode()


@dataclass
class BatchStoreHandlers:
    """Stores small files, each as a STORE would."""

    uploads: Uploads
    catalog: ReplicatedCatalog
    policies: Policies
    versions: Versions
    writer: VersionWriter
    editor: DirectoryEditor

    @handles(PUTPINS, admits_limited=True)
    def put_pins(self, session: Session, request: bytes) -> None:
        """Pin each content under its name. After an error, some may exist."""
        given, files = _parse(request)
        for file in files:
            session.limit.require_write(file.name)
        options = StoreOptions(
            next(iter(files)).name, given.replicas, given.parity, keep=given.keep, expires_s=given.expires_s
        )
        caller = Caller.of(session, self.uploads.cluster.name)
        terms = self.writer.terms_of(options, caller.rights)
        places = self.editor.places_of(file.name for file in files)
        for place in places.values():
            self.editor.check(caller, place, options)
        self.catalog.check_space()
        policy = self.policies.requested_policy(options.parity, options.replicas)
        if policy.is_coded and options.parity:
            self.policies.require_capacity(policy)
        links: dict[SmallPin, DagLink] = {}
        # Even with parity, a file this small gets replicas.
        upload = self.uploads.open_upload(policy, has_stripes=False, chunker=given.default_chunker, is_one_of_many=True)
        with reading_own_blocks(), ingest_progress(session, upload.ingest), upload:
            for file, data in files.items():
                upload.ingest.small_file(data, functools.partial(links.__setitem__, file))
            upload.finish()
            drafts = [
                self._draft(file, data, links[file], options, given.chunker, upload.ingest.profile.chunker)
                for file, data in files.items()
            ]
            if named := [draft for draft in drafts if draft.name not in places]:
                self.writer.add(upload, caller, named, terms)
            for directory in dict.fromkeys(place.directory.name for place in places.values()):
                self._put_inside(caller, directory, drafts, places)

    def _put_inside(self, caller: Caller, directory: str, drafts: list[Pin], places: dict[str, Inside]) -> None:
        """All files of one directory make one version of it."""
        inside = [draft for draft in drafts if draft.name in places and places[draft.name].directory.name == directory]
        self.editor.put(caller, directory, lambda _: inside, None)

    def _draft(
        self, file: SmallPin, data: bytes, link: DagLink, options: StoreOptions, chunker: str | None, default: str
    ) -> Pin:
        """One leaf is the same with every chunker, but the name has to keep its own for later versions."""
        last = self.versions.newest(file.name)
        notes = PinNotes(True, _PRIVATE if file.is_private else b"", chunker or (last and last.chunker) or default)
        return self.versions.draft(link, 1, options._replace(name=file.name), hashlib.sha256(data).hexdigest(), notes)


def _parse(body: bytes) -> tuple[SmallPinOptions, dict[SmallPin, bytes]]:
    items = object_batch.unpack(body)
    files = {decode(SmallPin, item): bytes(data) for item, data in items[1:] if data is not None}
    names = {checked_name(it.name) for it in files}
    if not 0 < len(names) == len(items) - 1 or "" in names:
        raise errors.ProtocolError("PUTPINS requires options, and then distinct names with their contents")
    if max(map(len, files.values())) > MAX_SMALL:
        raise errors.TooBig(f"a file of PUTPINS may have up to {MAX_SMALL} bytes")
    if any(it.startswith(SCHEME) for it in names):
        raise errors.UsageError(f"a name that begins with {SCHEME} is that of an object")
    options = decode(SmallPinOptions, items[0][0])
    if options.chunker is not None:
        profile(options.chunker)
    return options, files
