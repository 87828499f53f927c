"""Handles STORE and IMPORT, which read streamed content, report progress, and respond with a receipt."""

import functools
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import MAX_COUNT, Pin
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.ingest import Ingest
from p2pfs.content.reading.reader import Reader
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.rules.survival import weakest
from p2pfs.content.upload import Upload, Uploads
from p2pfs.disk_health.reports import DiskReports
from p2pfs.formats.ipld import car, dag
from p2pfs.formats.ipld.balanced import Block, DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, code_of, digest_of
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.status_records import Survival
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins import verbs
from p2pfs.pins.encrypted_pins import notes_of_import
from p2pfs.pins.overlaps import Inside
from p2pfs.pins.reach import EVERYWHERE, Reach
from p2pfs.pins.verbs import Imported, ImportedRoot, Receipt, StoreOptions
from p2pfs.pins.versions import Versions, checked_name
from p2pfs.pins.writing.append import Appender
from p2pfs.pins.writing.caller import Caller
from p2pfs.pins.writing.directory_editor import DirectoryEditor
from p2pfs.pins.writing.version_writer import Terms, VersionWriter
from p2pfs.protocol import wire
from p2pfs.protocol.rights import Right
from p2pfs.transfers.intake import Intake
from p2pfs.transfers.part_reader import PartReader
from p2pfs.transfers.records import RecordParser, ingest_progress, reading_own_blocks
from p2pfs.transfers.reuse import Reuse
from p2pfs.transfers.streams import Streams


class _Write(NamedTuple):
    """A checked request to store something."""

    session: Session
    options: StoreOptions
    caller: Caller
    terms: Terms
    place: Inside | None
    """Where it goes, if its name lies inside a stored directory."""


@dataclass
class StoreHandlers:
    """Stores what a client streams, and pins it."""

    config: Callable[[], Config]
    cluster: Cluster
    objects: Objects
    stripes: StripeStore
    uploads: Uploads
    reader: Reader
    disk_reports: DiskReports
    catalog: ReplicatedCatalog
    streams: Streams
    policies: Policies
    versions: Versions
    writer: VersionWriter
    editor: DirectoryEditor
    appender: Appender
    reach: Reach = EVERYWHERE

    @handles(verbs.STORE, admits_limited=True)
    def store(self, session: Session, options: StoreOptions) -> Receipt:
        """Build and replicate the DAG, then pin its root."""
        options = options._replace(name=options.name.removeprefix(PIN_SCHEME))
        self._check_name(session, options.name, is_part=not options.pinned and Right.LOCAL in session.peer.rights)
        write = self._checked(session, options)
        (self.catalog.check_space if options.pinned else self.uploads.check_disk)()
        last = write.place.directory if write.place else self.versions.newest(options.name)
        policy = self.policies.requested_policy(options.parity, options.replicas)
        if policy.is_coded and options.parity and options.pinned:
            self.policies.require_capacity(policy)
        if last is not None and (write.place or options.append) and not (options.parity or options.replicas):
            policy = Protection.of(last).policy  # it changes a part of that version
        chunker = last.chunker if last is not None and options.chunker is None else options.chunker
        upload = self.uploads.open_upload(
            policy, chunker=chunker, hash=options.hash, is_one_of_many=not options.pinned, dry_run=options.dry_run
        )
        with reading_own_blocks(), upload:
            ingest = upload.ingest
            reuse = Reuse(upload, self.stripes.fetcher, self.reader, options.dry_run, self.reach.require)
            parser = RecordParser(
                session, ingest, self.streams.new_intake(session, ingest), options.sha256, reuse=reuse,
                reports_links=options.reports_links, on_directory=lambda: self._check_directory(write),
            )
            with ingest_progress(session, ingest, parser.progress):
                self._preload_stripes(last)
                receipt = self._receive(write, upload, parser, reuse)
        for report in parser.progress():
            if report.links:
                session.part(wire.encode_body(report))
        return receipt

    def _checked(self, session: Session, options: StoreOptions) -> _Write:
        """Refuse what can be refused before any content is sent."""
        caller = Caller.of(session, self.cluster.name, options.role, options.author)
        terms = self.writer.terms_of(options, caller.rights)
        place = self.editor.places_of([options.name]).get(options.name) if options.pinned else None
        if place is not None:
            self.editor.check(caller, place, options)
        else:
            self.writer.require_base(options.name, terms)
        return _Write(session, options, caller, terms, place)

    def _check_directory(self, write: _Write) -> None:
        if write.options.append:
            raise errors.UsageError("only a file can be appended")
        if write.options.pinned:
            self.editor.overlaps.require_nothing_below(write.options.name)

    def _receive(self, write: _Write, upload: Upload, parser: RecordParser, reuse: Reuse) -> Receipt:
        ingest, options = upload.ingest, write.options
        with reuse.as_stale():
            link, sha256 = parser.read()
            notes = parser.read_notes() if options.notes else None
            upload.finish()
            link = link._replace(size=ingest.bytes)  # a directory's size is the total size of its files
            if parser.is_root_reused and (root := self.reader.entry(link.cid)).type == "file":
                if root.size != link.size:
                    raise errors.Malformed(f"{link.cid} declares {root.size} bytes, and its links {link.size}")
                if options.sha256:
                    sha256 = self.versions.known_sha256(link.cid) or reuse.sha256(link)
        receipt = Receipt(
            link.cid, options.name, link.size, sha256, ingest.blocks, ingest.new_blocks, ingest.new_bytes,
            ingest.min_replicas, nodes=[], left_out=tuple(parser.left_out), coding=_coding_text(ingest),
            survives=self._survival(ingest), reused_bytes=reuse.reused_bytes,
        )
        if self.reach is not EVERYWHERE:  # the true numbers would tell whether others have stored this content
            sent = max(0, link.size - reuse.reused_bytes)
            receipt = receipt._replace(new_bytes=sent, new_blocks=-(-ingest.blocks * sent // (link.size or 1)))
        if options.dry_run:
            return receipt
        if not options.pinned:
            self.reach.add_sent(link.cid)
            upload.await_sequel(link.cid)
            return receipt
        if notes is None and options.role:  # from a gateway, so no local file's mode is lost
            notes = PinNotes.unscanned()
        notes = notes and notes._replace(chunker=ingest.profile.chunker)
        if notes is None and parser.left_out:  # its version cannot say that it is partial
            write = write._replace(terms=write.terms._replace(keep=None))
        draft = self.versions.draft(link, ingest.blocks, options, sha256, notes)
        receipt = self._commit(write, upload, draft._replace(replicas=upload.policy.replicas), receipt)
        nodes = sorted(map(self.cluster.name_of, ingest.nodes))
        return receipt._replace(nodes=nodes, disk_replicas=self.written_replicas(ingest) or None)

    def _commit(self, write: _Write, upload: Upload, draft: Pin, receipt: Receipt) -> Receipt:
        """Make the content a version, or a part of one, and add that version to the receipt."""
        def intake_of(joining: Upload) -> Intake:
            return self.streams.new_intake(write.session, joining.ingest)

        _, options, caller, terms, place = write
        if self.editor.overlaps.is_directory(draft):
            self._check_directory(write)
        if place is not None and options.append:
            written, content = self.appender.append_inside(upload, intake_of, caller, draft, place, terms.base)
        elif place is not None:
            written, content = self.editor.put(caller, place.directory.name, lambda _: [draft], terms.base), draft
        elif options.append:
            written = self.appender.append(upload, intake_of, caller, draft, terms)
            content = written.pin
        else:
            (written,), content = self.writer.add(upload, caller, [draft], terms), draft
        return receipt._replace(
            cid=content.cid, size=content.size, sha256=content.sha256, blocks=content.blocks,
            reused_bytes=receipt.reused_bytes + content.size - draft.size, is_unchanged=written.is_unchanged,
            version=written.pin.version_id if draft.name else None, directory=place and place.directory.name,
        )

    def _preload_stripes(self, last: Pin | None) -> None:
        """Make those of the previous version available for reuse, even if the audit has not seen it yet."""
        if last and last.coding and last.coding.map and self.stripes.here.has_parity:
            self.stripes.preload(last.coding.map)

    @handles(verbs.IMPORT, admits_limited=True)
    def import_car(self, session: Session, options: StoreOptions) -> Imported:
        """Send each verified block to its owners, then pin the roots, whose DAGs must be complete."""
        if options.keep is not None or options.expires_s is not None or options.notes or options.dry_run:
            raise errors.UsageError("IMPORT has no options keep, expires_s, notes and dry_run")
        if options.tags or options.append or options.if_version is not None:
            raise errors.UsageError("IMPORT has no options tags, append and if_version")
        options = options._replace(name=options.name.removeprefix(PIN_SCHEME))
        self._check_name(session, options.name)
        write = self._checked(session, options)
        self.catalog.check_space()
        policy = self.policies.requested_policy(options.parity, options.replicas)
        intake = self.streams.new_intake(session)
        reader = car.CarReader(functools.partial(intake.read, PartReader(session)))
        if policy.is_coded and not reader.roots:  # no pin would refer to the stripes
            policy = Redundancy.of_replicas(policy.replicas)
        if policy.is_coded and options.parity:
            self.policies.require_capacity(policy)
        upload = self.uploads.open_upload(policy, chunker=options.chunker, hash=options.hash)
        ingest = intake.ingest = upload.ingest
        sent: dict[Multihash, int] | None = None if self.reach is EVERYWHERE else {}
        with ingest_progress(session, ingest), upload:
            for cid, data in reader:
                ingest.check()
                if sent is not None:
                    sent[cid.multihash] = len(data)
                if not reader.roots and len(data) <= wire.MAX_SMALL:  # a backup of many small objects: batch the fsyncs
                    ingest.add_branches([Block(cid, data)])
                else:
                    upload.write_block(cid, data)
                del data  # the next block may take long to arrive
            ingest.flush()
            received = ingest.blocks
            if sent is not None:
                self._require_complete(reader.roots, sent)
            try:
                pinned = [self._pin_for_root(upload, root, options) for root in reader.roots]
            except (errors.NotFound, errors.Unavailable):
                ingest.keep_unpinned()  # another CAR may bring the rest
                upload.await_sequel()
                raise
            self._commit_roots(write, upload, [pin for pin, _ in pinned])
            if not pinned:
                upload.await_sequel()
        new = (ingest.new_blocks, ingest.new_bytes) if sent is None else (len(sent), sum(sent.values()))
        return Imported(
            [row for _, row in pinned], received, *new, ingest.min_replicas, _coding_text(ingest),
            self._survival(ingest),
        )

    def _commit_roots(self, write: _Write, upload: Upload, drafts: list[Pin]) -> None:
        """With a name, each root of a CAR is a version of it, and the last is the newest."""
        if any(map(self.editor.overlaps.is_directory, drafts)):
            self._check_directory(write)
        upload.finish()
        if write.place is not None:
            self.editor.put(write.caller, write.place.directory.name, lambda _: drafts[-1:], None)
            return
        for together in [[draft] for draft in drafts] if write.options.name else [drafts]:
            self.writer.add(upload, write.caller, together)

    def _require_complete(self, roots: Iterable[CID], sent: Container[Multihash]) -> None:
        """Raise Forbidden if a CAR only names a block. A limited caller's pin would then reach what is not its own."""
        def require(cid: CID) -> None:
            if cid.multihash not in sent:
                raise errors.Forbidden(f"the CAR lacks the block {cid}; with a limit, it must have all of them")

        def load(cid: CID) -> bytes:
            require(cid)
            green.sleep(0)
            return self.stripes.fetcher.branch(cid)

        for root in roots:
            for block in dag.walk(load, root):
                require(block.cid)

    def _pin_for_root(self, upload: Upload, root: CID, options: StoreOptions) -> tuple[Pin, ImportedRoot]:
        """Raises NotFound if the root's DAG is incomplete, and Malformed if a pin cannot represent its size."""
        blocks = upload.include(root)
        entry = self.reader.entry(root)
        size = entry.size if entry.size is not None else self.reader.leaf_bytes(root)
        if size > MAX_COUNT:
            raise errors.Malformed(f"{root} claims to hold {size} bytes, which is impossible")
        sha256 = None
        if entry.type == "file" and root.is_leaf and code_of(root.multihash) == SHA2_256:
            sha256 = digest_of(root.multihash).hex()
        notes = notes_of_import(self.catalog, self.reader, root, entry.type)
        pin = self.versions.draft(DagLink(root, size, size), blocks, options, sha256, notes)
        return pin, ImportedRoot(root, options.name, entry.size, entry.type, pinned=True)

    def _check_name(self, session: Session, name: str, is_part: bool = False) -> None:
        """Raise UsageError, Forbidden, or Refused for the name of an object that would be encrypted: a pin is not.

        Content `is_part` if a gateway is going to add it to a pinned directory, whose name is checked then.
        """
        session.title = checked_name(name)
        if not (is_part and session.limit.write and not name):
            session.limit.require_write(name)
        bucket = name.removeprefix(SCHEME).partition("/")[0]
        if name.startswith(SCHEME) and self.objects.encrypts(bucket):
            raise errors.Refused(
                f"the bucket {bucket} takes only encrypted objects, and this would be an unencrypted pin; use an S3 "
                "client, p2pfs-cli store, or PUT /api/v1/content"
            )

    def _survival(self, ingest: Ingest) -> Survival | None:
        """Return what content with parity survives."""
        if ingest.coding is None or ingest.survival is None:
            return None
        # The branches and the map may have fewer copies than the stripes survive: while a member is down, or in a small
        # cluster, where they get more than [cluster] replicas only from the audit.
        nodes = max(1, ingest.min_replicas) - 1
        disks = max(self.written_replicas(ingest) - 1, nodes)
        return weakest([ingest.survival, Survival(disks, nodes, nodes)])

    def written_replicas(self, ingest: Ingest) -> int:
        """Return on how many disks the store's replicas are at least, or 0 if only the members count."""
        wanted = self.config().cluster.replicas
        if ingest.coding is not None:
            wanted = min(wanted, ingest.coding.policy.replicas)
        possible = self.disk_reports.replicas(wanted=wanted)
        # The store itself may have filled a disk.
        return 0 if possible is None else max(possible, min(wanted, self.disk_reports.quorum()))


def _coding_text(ingest: Ingest) -> str | None:
    return None if ingest.coding is None else str(ingest.coding)
