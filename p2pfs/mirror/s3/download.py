"""Stores the content of an S3 server's versions, and writes their rows."""

import functools
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from p2pfs import errors, green
from p2pfs.buckets import encryption
from p2pfs.buckets.master_keys.object_keys import encrypt_small
from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY
from p2pfs.buckets.rows import Object, pack_sizes
from p2pfs.content.ingest import Ingest
from p2pfs.content.leaf_ingest import FileIngest
from p2pfs.disks.buffers import SMALL
from p2pfs.formats.crypt import segments
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.import_profile import Chunker, profile
from p2pfs.formats.redundancy import redundancy_fields
from p2pfs.formats.stripes.pieces import MIN_CONTENT_BYTES
from p2pfs.mirror.copy_writer import Copy
from p2pfs.mirror.node_services import MirrorSite
from p2pfs.mirror.omissions import OBJECT_KEYS
from p2pfs.mirror.s3.content_check import ContentCheck, part_count
from p2pfs.mirror.s3.http_client import UNREADABLE
from p2pfs.mirror.s3.listing import Version
from p2pfs.mirror.s3.source_bucket import Details, SourceBucket
from p2pfs.mirror.s3.version_mapping import KeyPlan
from p2pfs.mirror.source_interface import capacity_bytes, for_each, too_large

STREAMS = 16
"""Downloads at once. Each has a buffer of its own, of up to 2 MiB, so a slow source holds none of the pool's."""
UNITS = 4
UNIT_OBJECTS = 100
"""This many versions of one leaf share an upload and a transaction."""
PART_REQUESTS = 4
Fill = Callable[[memoryview], None]


@dataclass
class Download:
    """A version that is lacking, and what has arrived of it."""

    plan: KeyPlan
    version: Version
    fields: dict[str, Any] = field(default_factory=dict)
    """Of `Object`."""
    key: bytes = field(default=b"", repr=False)

    def set_root(self, link: DagLink) -> None:
        """Record the stored content."""
        self.fields.update(cid=str(link.cid), size=link.size)


def with_own_key(site: MirrorSite, setting: Mapping[str, Any]) -> dict[str, Any]:
    """Return an encryption setting, without its master key unless this cluster has one of that name."""
    try:
        if "key" in setting:
            site.master_keys.current(setting["key"])
    except errors.NotFound:
        return {name: it for name, it in setting.items() if name not in ("key", "key_id")}
    return dict(setting)


class Downloader:
    """Downloads from one bucket. It records in their plans which versions the source cannot deliver."""

    def __init__(self, copy: Copy, bucket: SourceBucket) -> None:
        self._copy = copy
        self._site = copy.site
        self._bucket = bucket
        self._streams = green.Semaphore(STREAMS)
        storage = self._site.config().storage
        self._leaf_bytes = min(profile(storage.chunker, storage.hash).min_leaf_bytes, segments.capacity(0))
        if self._site.stripes.needs_map(self._site.policies.bucket_policy(bucket.info.name), self._leaf_bytes, True):
            self._leaf_bytes = MIN_CONTENT_BYTES - 1

    def run(self, downloads: list[Download]) -> None:
        """Copy versions."""
        for_each(self._units(downloads), self._copy_unit, min(len(downloads), UNITS))

    def encryption(self, version: Version, details: Details) -> encryption.Settings:
        """Return how to encrypt a version, and note it if that is not with the key that the source names."""
        if (requested := with_own_key(self._site, details.encryption)) != details.encryption:
            self._bucket.omissions.add(OBJECT_KEYS, f"{self._bucket.info.name} ({details.encryption['key']})")
        return encryption.choose(self._bucket.info.encryption, requested, DEFAULT_KEY)

    def _units(self, downloads: list[Download]) -> Iterator[list[Download]]:
        leaves = [it for it in downloads if it.version.size <= self._leaf_bytes]
        yield from (leaves[start : start + UNIT_OBJECTS] for start in range(0, len(leaves), UNIT_OBJECTS))
        yield from ([it] for it in downloads if it.version.size > self._leaf_bytes)

    def _copy_unit(self, unit: list[Download]) -> None:
        policy = self._site.policies.bucket_policy(self._bucket.info.name)
        is_leaf = (size := unit[0].version.size) <= self._leaf_bytes
        if not is_leaf and size > (capacity := capacity_bytes(self._site, policy)):
            unit[0].plan.failures[unit[0].version] = errors.TooBig(too_large(size, capacity))
            return
        with self._site.uploads.open_upload(policy, has_stripes=not is_leaf) as upload:
            for_each(unit, lambda it: self._try_download(upload.ingest, it), min(len(unit), STREAMS))
            upload.ingest.join()
            if arrived := [it for it in unit if it.version not in it.plan.failures]:
                with upload.committing():
                    blocks, fields = 1 if is_leaf else upload.ingest.blocks, redundancy_fields(policy, upload.coding)
                    self._write_rows(arrived, Object("", 0, 0, 0, blocks=blocks, **fields))

    def _write_rows(self, arrived: list[Download], template: Object) -> None:
        for it in arrived:
            if settings := it.fields["encryption"]:  # only now, because the master key may have been rotated
                wrapped = self._site.master_keys.wrap(it.key, settings.get("kms", DEFAULT_KEY))
                it.fields["encryption"] = settings | wrapped | {"size": it.version.size}
        self._copy.write(self._copy.read(lambda reader: [
            row for it in arrived for row in it.plan.arrival(reader, it.version, template.replace(**it.fields))
        ]))

    def _try_download(self, ingest: Ingest, download: Download) -> None:
        try:
            with self._streams:
                self._download(ingest, download)
        except UNREADABLE as error:
            download.plan.failures[download.version] = error.with_traceback(None)  # its frames hold a buffer
            error.__context__ = None

    def _download(self, ingest: Ingest, download: Download) -> None:
        version = download.version
        part_sizes = functools.cache(functools.partial(self._part_sizes, version))
        sizes = part_sizes(part_count(version))  # first, or the download would stall meanwhile
        with self._bucket.download(version) as (details, body):
            check, settings = ContentCheck(version, body.headers, part_sizes), self.encryption(version, details)
            download.key = os.urandom(segments.KEY_BYTES) if settings else b""
            download.fields.update(details.fields, encryption=settings, parts=[] if settings else pack_sizes(sizes))

            def fill(view: memoryview) -> None:
                self._copy.receive(len(view))
                body.fill(view)
                if len(view) <= SMALL:
                    check.update(view)
                else:
                    ingest.local.run(check.update, view)

            _store(ingest, download, fill)
            body.require_end()
        check.verify()

    def _part_sizes(self, version: Version, count: int) -> list[int]:
        numbers, found = range(1, count + 1), dict[int, int | None]()
        if len(numbers) <= 1:
            return [version.size] * len(numbers)
        for_each(numbers, lambda it: found.update({it: self._bucket.part_size(version, it)}), PART_REQUESTS)
        sizes = [size for it in numbers if (size := found[it]) is not None]
        return sizes if len(sizes) == len(numbers) and sum(sizes) == version.size else []


def _store(ingest: Ingest, download: Download, fill: Fill) -> None:
    size, key = download.version.size, download.key
    if (segments.ciphertext_size(size) if key else size) <= min(SMALL, ingest.profile.min_leaf_bytes):
        fill(data := memoryview(bytearray(size)))
        ingest.small_file(bytes(encrypt_small(key, data) if key else data), download.set_root)
        return
    file = FileIngest(ingest, wants_sha256=False)
    for leaf in _encrypted_leaves(ingest, size, fill, key) if key else _plain_leaves(ingest, size, fill):
        buffer = ingest.buffer()
        buffer[: len(leaf)] = leaf
        file.add(buffer, len(leaf))
    download.set_root(file.finish()[0])


def _plain_leaves(ingest: Ingest, size: int, fill: Fill) -> Iterator[memoryview]:
    chunker, kept = Chunker(ingest.profile), 0
    window = memoryview(bytearray(min(size, chunker.window_bytes)))
    while size or kept:
        rest = window[: kept + size]
        fill(rest[kept:])
        size -= len(rest) - kept
        is_fixed = ingest.profile.is_fixed
        for length in chunker.split(rest, not size) if is_fixed else ingest.local.run(chunker.split, rest, not size):
            yield rest[:length]
            rest = rest[length:]
        kept = len(rest)
        window[:kept] = rest


def _encrypted_leaves(ingest: Ingest, size: int, fill: Fill, key: bytes) -> Iterator[memoryview]:
    cipher = segments.Cipher(key, segments.new_header(os.urandom(segments.SALT_BYTES + segments.PREFIX_BYTES)))
    plain, out = (memoryview(bytearray(next(segments.segments(size)).cipher_length)) for _ in range(2))
    for segment in segments.segments(size):
        fill(data := plain[: segment.length])
        yield ingest.local.run(cipher.encrypt, segment, data, out)
