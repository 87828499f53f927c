"""Gets many pins of one small block each in a few requests. A `get` of each would take four."""

import contextlib
import os
import stat
from collections.abc import Iterator, Mapping
from functools import partial

from p2pfs.base.batched import batched_by_weight
from p2pfs.client.answers import Updated
from p2pfs.client.download.dir_blocks import fetch_batch
from p2pfs.client.download.file_attributes import NO_ATTRS, saving
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.map_ahead import map_ahead
from p2pfs.client.part_files import closing_fd, local_errors
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import code_of, multihash
from p2pfs.pins.batch_verbs import Found
from p2pfs.protocol import block_batch
from p2pfs.protocol.verbs import MAX_SMALL

THREADS = 8
"""They wait for their syncs together."""


def get(calls: Calls, deadline: Deadline, files: Mapping[str, Found], options: GetOptions) -> Iterator[Updated]:
    """Yield the result for each local path that is new or up to date. The others are left to an ordinary update."""
    new: list[tuple[str, CID]] = []
    for path, it in files.items():
        if it.is_encrypted or it.cid is None or not it.cid.is_leaf or it.cid.is_identity or it.size > MAX_SMALL:
            continue
        if not os.path.lexists(path):
            new.append((path, it.cid))
        elif _has(path, it.cid, it.size):
            yield Updated(path, 0, 0, 1, 0, 0, reused_bytes=it.size)

    def save(path: str, cid: CID, data: bytes) -> Updated:
        origin = options.of_unscanned([""] if files[path].is_private else [])
        with (
            local_errors(target=path), saving(path, str(cid), origin, NO_ATTRS, force=False) as fd,
            open(fd, "wb", closefd=False) as file,
        ):
            file.truncate(0)  # an earlier attempt may have left a part
            file.write(data)
        return Updated(path, 1, 0, 0, 0, 0, fetched_bytes=len(data))

    for batch in batched_by_weight(new, lambda it: block_batch.weight(files[it[0]].size), block_batch.BATCH_BYTES):
        blocks = fetch_batch(calls, deadline, [cid for _, cid in batch])
        jobs = [partial(save, path, cid, blocks[cid.multihash]) for path, cid in batch if cid.multihash in blocks]
        yield from map_ahead(jobs, THREADS)


def _has(path: str, cid: CID, size: int) -> bool:
    with contextlib.suppress(OSError):
        if stat.S_ISREG((info := os.lstat(path)).st_mode) and info.st_size == size:
            with closing_fd(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)) as fd:
                assert fd is not None
                return multihash(code_of(cid.multihash), os.read(fd, size + 1)) == cid.multihash
    return False
