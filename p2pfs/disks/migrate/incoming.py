"""Reads `incoming`, where the blocks of versions up to 0.9 waited for a shared sync.

Each was then renamed into its shard without a further sync, so a crash may have left an acknowledged block there.
"""

import errno
import os
from collections.abc import Callable, Iterator

from p2pfs.disks import layout
from p2pfs.formats.ipld.multihash import Multihash, matches
from p2pfs.protocol.wire import MAX_BLOCK


def intact_files(
    folder: str, on_unreadable: Callable[[Multihash, OSError], None], delete_torn: bool = True
) -> Iterator[tuple[Multihash, str]]:
    """Yield the intact blocks that a crash left in `incoming`, with their paths. Raises OSError."""
    for name in os.listdir(folder) if os.path.isdir(folder) else ():
        path = os.path.join(folder, name)
        if (block := layout.parse_name(name)) is not None and os.path.isfile(path):
            try:
                with open(path, "rb") as file:
                    data = file.read(MAX_BLOCK + 1)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                on_unreadable(block, error)
                continue
            if matches(block, memoryview(data)):
                yield block, path
            elif delete_torn:
                os.unlink(path)
