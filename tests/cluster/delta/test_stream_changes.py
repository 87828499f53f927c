"""A stream sends only what the cluster lacks, and still gives what a fresh store would."""

import hashlib
import io
import random

import pytest

from devtools.harness.block_copies import copies_of
from p2pfs import errors
from p2pfs.client.upload import stream_changes
from p2pfs.formats import delta
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.local.compute_cid import identify
from tests.cluster.delta.versions import MIB, shifted, some_pages

KB = 1000


@pytest.fixture(autouse=True)
def _small_windows(monkeypatch):
    monkeypatch.setattr(stream_changes, "WINDOW_BYTES", 2 * MIB)
    monkeypatch.setattr(stream_changes, "MARGIN_BYTES", MIB // 2)


@pytest.fixture
def rng(request):
    return random.Random(request.node.name)


@pytest.fixture
def name(request):
    return request.node.name


def drifting(data, rng):
    """In the end, the content has shifted by more than the margin."""
    return b"".join(data[it : it + 2 * MIB] + bytes(400 * KB) for it in range(0, len(data), 2 * MIB))


@pytest.mark.parametrize("chunker", ["fixed-1MiB", "fastcdc-256KiB"])
@pytest.mark.parametrize(("change", "most"), [
    (lambda data, _: data, 20 * KB), (shifted, MIB + 150 * KB), (some_pages, 400 * KB), (drifting, 250 * KB),
    (lambda data, _: data[5000:-5000], 150 * KB), (lambda data, rng: rng.randbytes(3 * MIB), 4 * MIB),
    (lambda data, _: b"", 10 * KB),
], ids=["none", "shifted", "pages", "drifting", "cut", "other", "empty"])
def test_a_stream_costs_what_has_changed(remote, local, relay, rng, name, change, most, chunker):
    local.store([old := rng.randbytes(8 * MIB + 5)], name=name, chunker=chunker)
    new = change(old, rng)
    relay.reset()
    with remote.open(name, "wb") as file:
        file.write(new)
    assert relay.bytes < most  # 11 kB are for the handshakes of two connections
    assert file.stored.cid == identify(io.BytesIO(new), profile(chunker)).cid
    assert file.stored.sha256 == hashlib.sha256(new).hexdigest() and b"".join(local.read(name)) == new


def test_like_names_the_base_even_if_that_is_a_directory(remote, rng, name, tmp_path):
    remote.store([old := rng.randbytes(2 * MIB)], name=name)
    assert remote.store([b"x", old], name=f"{name}-2", like=name).sent_bytes < 50 * KB
    (tmp_path / "tree").mkdir()
    assert remote.store([b"yz", old], like=remote.store("tree").cid).sent_bytes == len(old) + 2


def test_an_open_file_keeps_its_attributes(remote, rng, name, tmp_path):
    remote.store([data := rng.randbytes(2 * MIB)], name=name)
    (tmp_path / "file").write_bytes(data)
    with open("file", "rb") as file:
        stored = remote.store(file, name=name, preserve=True)
    assert (stored.cid, stored.sent_bytes) == (remote.store("file", preserve=True, dry_run=True).cid, 0)


def test_a_base_that_has_lost_a_block_is_done_without(cluster, remote, rng, name):
    remote.store([data := rng.randbytes(3 * MIB)], name=name)
    for copy in copies_of(multihash(SHA2_256, data[:MIB]), *(it.data_dir for it in cluster)):
        copy.unlink()
    assert remote.store([data], name=name).sent_bytes == MIB
    assert b"".join(remote.read(name)) == data


def test_a_false_match_is_never_stored(remote, rng, name, monkeypatch):
    remote.store([old := rng.randbytes(3 * MIB)], name=name)
    monkeypatch.setattr(delta, "find_copies", lambda new, old: [delta.Copy(new[0][0], 100, 7)])
    with pytest.raises(errors.Stale, match="nothing was stored"):
        remote.store([b"x", old], name=name)
    assert b"".join(remote.read(name)) == old
    assert remote.store(io.BytesIO(b"x" + old), name=name).sent_bytes == len(old) + 1  # this can be read again
    assert b"".join(remote.read(name)) == b"x" + old
