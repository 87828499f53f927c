"""During an upgrade, the next page of a listing may come with the padded cursor of a node of 0.10.0."""

import base64
import json

import pytest

from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.gateway.files.entry_sources import decode_cursor, encode_cursor
from p2pfs.pins import list_pins

NAMES = ["a", "ab", "abc", "???>>>"]


@pytest.mark.parametrize("name", NAMES)
def test_a_cursor_of_pins_may_be_padded(name: str) -> None:
    pin = Pin(CID(RAW, multihash(SHA2_256, b"")), name, 0, None, 0, 0, 0, 7, "")
    padded = base64.urlsafe_b64encode(json.dumps([pin.stamp, str(pin.cid), name]).encode()).decode()
    assert list_pins._encode_cursor(pin, pin.position) == padded.rstrip("=")
    decoded = list_pins._decode_cursor(padded)
    assert (decoded.key, decoded.position) == (pin.key, pin.position)


@pytest.mark.parametrize("name", NAMES)
def test_a_cursor_of_a_folder_may_be_padded(name: str) -> None:
    padded = base64.urlsafe_b64encode(f"pins {name}".encode()).decode()
    assert (encode_cursor("pins", name), decode_cursor(padded)) == (padded.rstrip("="), ("pins", name))
