"""The write-ahead log of older versions. tests/released has one that such a version wrote."""

import struct


def write_log(folder, blocks):
    (folder / "recent").mkdir(exist_ok=True)
    records = (struct.pack(">BI", len(block), len(data)) + block + bytes(data) for block, data in blocks)
    (folder / "recent" / "1").write_bytes(b"".join(records))
