"""Tests the binding of parts against a golden case."""

import json
from pathlib import Path
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.buckets.rows import Object, pack_sizes
from p2pfs.formats.crypt import part_binding
from p2pfs.formats.crypt.encrypted_content import MAX_STREAMS, EncryptedContent, runs_of
from p2pfs.gateway.buckets import backend, sse
from p2pfs.gateway.buckets.encrypted_content import Encryptor, content_of

GOLDEN = json.loads((Path(__file__).parents[3] / "vectors/crypt/bound_parts.json").read_text())
KEY, ROW, STORED = bytes.fromhex(GOLDEN["key"]), GOLDEN["row"], bytes.fromhex("".join(GOLDEN["streams"]))
SEAL, OTHER = ROW["seal"], "00" * part_binding.BINDING_BYTES


def wire_form(row: dict[str, Any]) -> Any:
    return json.loads(json.dumps(EncryptedContent.of_row(row, KEY).to_wire()))


def test_the_golden_case_is_read_also_through_an_older_node() -> None:
    fields = wire_form(ROW)
    for sent in (fields, {name: fields[name] for name in ("cid", "runs", "key")}):
        assert EncryptedContent.from_wire(sent).decrypt_all(STORED).decode() == GOLDEN["plain"]
    one, other = (part_binding.new_header(SEAL["binding"]) for _ in range(2))
    assert one[:17] == STORED[:17] and one != other


@pytest.mark.parametrize("change", [
    {"parts": [[5, 1], [4, 2]]}, {"cid": "bafkqaaa"}, {"seal": {"size": SEAL["size"]}},
    *({"seal": SEAL | {field: it}} for field in part_binding.FIELDS for it in ("", None, 1, "é", OTHER)),
])
def test_a_changed_row_is_refused(change: dict[str, Any]) -> None:
    with pytest.raises(errors.Corrupt):
        EncryptedContent.from_wire(wire_form(ROW | change)).decrypt_all(STORED)


def test_the_marker_cannot_be_removed() -> None:
    content = EncryptedContent.of_row(ROW | {"seal": {"size": SEAL["size"]}}, KEY)
    with pytest.raises(errors.Corrupt, match="cannot be decrypted"):
        content.decrypt_all(STORED.replace(part_binding.MARKER, bytes(8)))


def test_the_mac_key_of_another_upload_is_of_no_use() -> None:
    mac = part_binding.mac(part_binding.mac_key(KEY, OTHER), ROW["cid"], runs_of(ROW["parts"]))
    content = EncryptedContent.of_row(ROW | {"seal": SEAL | {"binding": OTHER, "mac": mac}}, KEY)
    with pytest.raises(errors.Corrupt, match="lacks the MAC"):
        content.decrypt_all(STORED)


def test_a_backup_key_may_repeat_an_upload() -> None:
    one, other = (Object("", 0, 0, 0, encryption={"sse": "AES256", "binding": it, "mac": it}) for it in "ab")
    assert backend._compared(one) == backend._compared(other)


@pytest.mark.trouble
def test_the_most_parts_need_no_larger_row() -> None:
    stored = b"".join(Encryptor(KEY, binding=OTHER).encrypt(b"x", is_last=True) for _ in range(MAX_STREAMS))
    upload = Object("", 0, 0, 0, encryption={"binding": OTHER, "size": MAX_STREAMS})
    obj = upload.replace(cid=ROW["cid"], size=len(stored), parts=pack_sizes([1] * MAX_STREAMS))
    obj = sse.bind(obj, upload, sse.ManagedKey(KEY, {}))
    assert len(obj.value()) < 300 and content_of(obj, KEY).decrypt_all(stored) == b"x" * MAX_STREAMS
