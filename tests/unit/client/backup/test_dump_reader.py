"""Tests that a damaged ledger dump is either rejected or read as the state at one of its checkpoints."""

import contextlib
from pathlib import Path

import pytest

from devtools.fuzz.backup import parse_dump
from devtools.fuzz.harness import CORPUS
from p2pfs import errors
from p2pfs.client.backup.directory_layout import BackupFolder
from p2pfs.disks import layout
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import DIGEST_SIZES, multihash

EXPORT, SECOND_COPY = ((CORPUS / "ledger-dump" / name).read_bytes() for name in ("export", "second-copy"))


def test_a_truncated_export_is_refused() -> None:
    assert len(parse_dump(EXPORT)) == 5
    for length in range(len(EXPORT) - 1):
        with pytest.raises(errors.Corrupt):
            parse_dump(EXPORT[:length])


def test_a_missing_line_or_a_flipped_bit_is_refused() -> None:
    lines = EXPORT.splitlines(keepends=True)
    damaged = [EXPORT.replace(line, b"") for line in lines]
    damaged += [EXPORT[:at] + bytes([EXPORT[at] ^ 1]) + EXPORT[at + 1 :] for at in range(len(lines[0]), len(EXPORT))]
    for text in damaged:
        with contextlib.suppress(errors.Corrupt):
            assert parse_dump(text) == parse_dump(EXPORT) and b'"raft"' not in text  # an optional field's name


def test_second_copy_is_read_to_last_checkpoint() -> None:
    whole, lines = parse_dump(EXPORT), SECOND_COPY.splitlines(keepends=True)
    assert parse_dump(SECOND_COPY) == parse_dump(SECOND_COPY + bytes(1_000_000)) == whole[:4]
    assert parse_dump(b"".join(lines[:-2])) == whole, "the removal has no checkpoint"
    with pytest.raises(errors.Corrupt, match="first 7 lines are a valid"):
        parse_dump(SECOND_COPY.replace(b",null,", b",nul1,"))


@pytest.mark.parametrize("code", DIGEST_SIZES)
def test_backup_uses_node_block_layout(code: int, tmp_path: Path) -> None:
    cid, folder = CID(RAW, multihash(code, b"block")), BackupFolder(str(tmp_path))
    with folder.open_export(with_blocks=True):
        folder.write(cid, b"block")
    name = layout.block_name(cid.multihash)
    assert (tmp_path / "blocks" / name[:3] / name).read_bytes() == b"block"
