"""Sample records of the catalog."""

from hypothesis import strategies as st

from p2pfs.catalog.history import History
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import (
    Pin,
    supersedes,
)
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.import_profile import CHUNKERS
from p2pfs.formats.ipld.multihash import SHA2_256, multihash

NAMES = st.text(st.characters(exclude_categories=["Cc", "Cs", "Zl", "Zp"]), max_size=40)


def cid(number: int, codec: int = RAW) -> CID:
    return CID(codec, multihash(SHA2_256, b"%d" % number))


LASTING = st.builds(
    Pin,
    cid=st.builds(cid, st.integers(0, 5), st.sampled_from([RAW, DAG_PB])),
    name=NAMES,
    size=st.integers(0, 2**53 - 1),
    sha256=st.none() | st.binary(min_size=32, max_size=32).map(bytes.hex),
    replicas=st.integers(1, 9),
    blocks=st.integers(0, 10**9),
    created=st.integers(0, 2**40),
    stamp=st.integers(0, 3) | st.integers(0, 2**63 - 1),
    origin=st.sampled_from(["a", "b"]),
    removed=st.booleans(),
    expires=st.none(),
    coding=st.none(),
    notes=st.none() | st.builds(
        PinNotes, st.booleans(), st.binary(max_size=20), st.sampled_from(CHUNKERS), st.integers(0, 2**63 - 1)
    ),
    history=st.none(),
)
STAMPS = st.integers(0, 3) | st.integers(0, 2**63 - 1)
HISTORIES = st.builds(
    History, serial=STAMPS, position=STAMPS, revision=STAMPS, confirmed=st.integers(0, 2**40), base=st.none() | STAMPS,
    is_append=st.booleans(), tags=st.sampled_from([(), ("best",), ("a", "v1.0")]),
    author=st.text(max_size=10).filter(str.isprintable),
)
EVENTS = st.builds(
    lambda pin, history: pin._replace(history=history._replace(revision=min(history.revision, pin.stamp))),
    LASTING, HISTORIES,
)
PINS = LASTING | EVENTS | st.builds(
    lambda pin, ms: pin._replace(removed=False, expires=ms), LASTING | EVENTS,
    st.integers(0, 3) | st.integers(0, 2**53 - 1),
)
GOOD = Pin(cid(1), "backup/today.tar", 10, "ab" * 32, 3, 1, 1_790_000_000, 7 << 16, "node")


def merged(a: Pin, b: Pin) -> Pin:
    return a if supersedes(a, b) else b
