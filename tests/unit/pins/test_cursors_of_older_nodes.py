"""During an upgrade, the next page of a listing may go to a node of 0.9.0, or come from one."""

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
def test_the_cursor_of_pins_is_that_of_0_9_0(name: str) -> None:
    pin = Pin(CID(RAW, multihash(SHA2_256, b"")), name, 0, None, 0, 0, 0, 7, "")
    former = base64.urlsafe_b64encode(json.dumps([pin.stamp, str(pin.cid), name]).encode()).decode()
    assert (list_pins._encode_cursor(pin), list_pins._decode_cursor(former)) == (former, pin)


@pytest.mark.parametrize("name", NAMES)
def test_the_cursor_of_a_folder_is_that_of_0_9_0(name: str) -> None:
    former = base64.urlsafe_b64encode(f"pins {name}".encode()).decode()
    assert (encode_cursor("pins", name), decode_cursor(former)) == (former, ("pins", name))
