"""RANGES goes on at any byte of its response, as it must for a slow client."""

import random
from types import SimpleNamespace

from p2pfs.formats import zstd_frames
from p2pfs.formats.delta import FileRanges
from p2pfs.pins.differences import DifferenceHandlers

MIB = 1 << 20
DATA = random.Random(1).randbytes(2 * MIB).hex().encode()
RANGES = [(5, 9), (100, MIB + 7), (MIB + 9, MIB + 20), (3 * MIB - 1, 4 * MIB)]


def test_a_response_goes_on_at_any_byte_and_reads_only_the_rest():
    reads, starts = [], []

    def stream_ranges(cid, ranges, ahead):
        starts.append((ranges := list(ranges))[0][0])
        yield from (DATA[start:stop] for start, stop in ranges)

    DifferenceHandlers(
        None, SimpleNamespace(run=lambda job, *args: job(*args)), None, SimpleNamespace(stream_ranges=stream_ranges),
        SimpleNamespace(find_plain=lambda ref: SimpleNamespace(cid=None)), None,
        SimpleNamespace(send_parts=lambda _, read: reads.append(read)),
    ).ranges(None, FileRanges("file", RANGES))
    frames = list(reads[0](0, None))
    assert b"".join(zstd_frames.unpack(frames)) == b"".join(DATA[start:stop] for start, stop in RANGES)
    whole, first = b"".join(frames), len(frames[0])
    for sent in (1, first - 1, first, first + 1, len(whole) - 1):
        assert b"".join(reads[0](sent, None)) == whole[sent:]
    assert starts == [5, 5, 5, MIB, MIB, 3 * MIB]
