"""Tests the zip of a shared folder: its names, ZIP64, and a folder that changes."""

import io
import shutil
import subprocess
import zipfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.http.streaming import CompositeBody
from p2pfs.gateway.share import folders, zip_download
from p2pfs.gateway.share.folders import Found
from p2pfs.gateway.share.zip_download import MAX_32
from tests.unit.gateway.zip_entries import ONE

OTHER = CID.parse("QmbFMke1KXqnYyBBWxB74N4c5SBnJMVAiMNRcGu6x1AwQH")
ZEROS = bytes(1 << 20)


def file(name: str, size: int = 3, cid: CID = ONE) -> Found:
    return Found(tuple(name.split("/")), "file", 1_700_000_000, size, cid)


def download(*walks: list[Found]) -> tuple[int, Iterator[bytes]]:
    def read(cid: CID, offset: int, length: int) -> Iterator[bytes]:
        return (ZEROS[:left] for left in range(length - 1, 0, -len(ZEROS)))

    archive = zip_download.Archive(mock.Mock(read=read), mock.Mock(side_effect=map(iter, walks)), "top")
    return archive.length, iter(CompositeBody(archive.pieces(), is_chunked=False))


def test_names_are_portable_and_unique() -> None:
    names = {
        "A.txt": "A.txt", "a (2).txt": "a (2).txt", "a.txt": "a (3).txt", "d": "d", "d/x": "d (4)/x", "d/y": "d (4)/y",
        "é": "é", "e\u0301": "e\u0301 (5)", "../x": "._/x", "/x": "_/x", "c:\\x?\udcff": "c__x__", "end ": "end_",
        "Nul.tar.gz": "_Nul.tar.gz", "null": "null", "é" * 200 + ".txt": "é" * 125 + ".txt",
    }
    length, chunks = download(*[list(map(file, names))] * 3)
    data = b"".join(chunks)
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        assert (len(data), archive.testzip(), b"PK\6\6" in data) == (length, None, False)
        assert [it[4:] for it in archive.namelist() if it[-1] != "/"] == list(names.values())
        assert {(it.date_time, it.extract_version) for it in archive.filelist} == {((2023, 11, 14, 22, 13, 20), 20)}


@pytest.mark.parametrize("walk", [1, 2])
@pytest.mark.parametrize("later", [[], [file("b")], [file("a", 999)], [file("a", cid=OTHER)], [file("a")] * 99])
def test_a_changed_folder_ends_short(walk: int, later: list[Found]) -> None:
    length, chunks = download(*(later if it == walk else [file("a")] for it in range(3)))
    received = io.BytesIO()
    with pytest.raises(errors.Unready, match="changed"):
        received.writelines(chunks)
    assert received.tell() < length


def test_work_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zip_download, "MAX_ENTRIES", 5)
    with pytest.raises(zip_download.TooLarge):
        download([file("a")] * 5)
    monkeypatch.setattr(folders, "MAX_COUNTED", 5)
    monkeypatch.setattr(folders, "walk", lambda *_: [file("a")] * 6)
    assert folders.total(mock.Mock(), mock.Mock()) == (5, 15, 0, False)


@pytest.mark.trouble
@pytest.mark.parametrize("sizes", [[3, MAX_32, 3], pytest.param([0] * 70_000 + [3], marks=pytest.mark.slow)])
def test_zip64(sizes: list[int], tmp_path: Path) -> None:
    length, chunks = download(*[[file(str(number), size) for number, size in enumerate(sizes)]] * 3)
    with (tmp_path / "sparse.zip").open("w+b") as out:
        for chunk in chunks:
            out.seek(len(chunk), io.SEEK_CUR) if len(chunk) >= len(ZEROS) // 2 else out.write(chunk)
        assert out.tell() == length
        with zipfile.ZipFile(out) as archive:
            assert [it.file_size for it in archive.filelist[1:]] == sizes
            assert (archive.filelist[1].extract_version, archive.read(archive.filelist[-1])) == (20, bytes(3))


@pytest.mark.trouble
def test_a_reader_of_a_stream_finds_every_end(tmp_path: Path) -> None:
    sizes = [0, 1, 65534, 65535, 65536, 2 * 65535, 3_000_000]
    length, chunks = download(*[[file(str(it), it) for it in sizes]] * 3)
    data = b"".join(chunks)
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        assert (len(data), archive.testzip()) == (length, None)
        # Java's reader refuses a stored entry whose CRC follows it.
        assert all(it.compress_type == zipfile.ZIP_DEFLATED for it in archive.filelist if it.flag_bits & 8)
    if jar := shutil.which("jar"):
        subprocess.run([jar, "x"], input=data, cwd=tmp_path, check=True, timeout=60)
        assert {it.name: it.read_bytes() for it in tmp_path.glob("top/*")} == {str(it): bytes(it) for it in sizes}
