"""`Client.open(name, "wb")`, `store` of an iterable, and a client in another process."""

import array
import gzip
import io
import multiprocessing
import operator
import os
import pickle
import random
import threading
import tracemalloc
import zipfile

import pytest

from p2pfs import Client, errors
from p2pfs.client.rpc import request_stream
from p2pfs.client.upload import writer

MIB = 1 << 20
SIZES = pytest.mark.parametrize("size", [10, 3 * MIB], ids=["small", "streamed"])


def content(client, ref):
    return b"".join(client.read(ref))


def is_stored(client, name):
    for thread in threading.enumerate():
        if thread.name == "p2pfs-store":
            thread.join(30)
            assert not thread.is_alive()
    return client.exists(name)


@pytest.fixture(autouse=True)
def _quick_polls(monkeypatch):
    monkeypatch.setattr(writer, "POLL_S", 0.01)


@pytest.mark.parametrize("size", [0, 1, MIB, MIB + 1, 2 * MIB, 3 * MIB + 5])
def test_the_version_appears_with_the_close(client, top, size):
    data = random.randbytes(size)
    with client.open(top, "wb") as file:
        assert file.write(data[:7]) + file.write(memoryview(data)[7:]) == size == file.tell()
        file.flush()
        assert not client.exists(top)
    assert content(client, top) == data and file.closed
    assert file.stored.cid == client.store(io.BytesIO(data), dry_run=True).cid
    file.close()
    with pytest.raises(ValueError, match="closed"):
        file.write(b"x")


@SIZES
@pytest.mark.parametrize("wrap", [lambda it: it, io.BufferedWriter, lambda it: io.TextIOWrapper(it, "ascii")])
def test_nothing_appears_after_an_exception(client, top, size, wrap):
    with pytest.raises(KeyError), wrap(client.open(top, "wb")) as file:  # noqa: PT012
        file.write("x" * size if isinstance(file, io.TextIOWrapper) else bytes(size))
        raise KeyError
    assert not is_stored(client, top)


@SIZES
@pytest.mark.parametrize("wrap", [lambda it: it, io.BufferedWriter, io.TextIOWrapper])
def test_nothing_appears_without_a_close(client, top, size, wrap):
    files = [wrap(client.open(top, "wb"))]
    getattr(files[0], "buffer", files[0]).write(bytes(size))
    with pytest.warns(RuntimeWarning, match="was not closed"):
        files.clear()
    assert not is_stored(client, top)


def test_a_dropped_wrapper_leaves_the_file_open(client, top):
    with client.open(top, "wb") as file:
        io.TextIOWrapper(file, "utf-8").write("ä")
        file.write(b"!")
    assert content(client, top) == "ä!".encode()


def test_a_handler_can_save_a_file_and_is_told_if_it_has_not(client, top):
    early, committed = client.open(f"{top}/early", "wb"), client.open(f"{top}/committed", "wb")
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        with client.open(f"{top}/last", "wb") as file:
            file.write(b"x")
        committed.commit()
        with pytest.raises(KeyboardInterrupt, match="nothing was stored"):
            early.close()
    assert sorted(it.name for it in client.names(pattern=f"{top}/*")) == [f"{top}/committed", f"{top}/last"]


def test_a_failed_write_cannot_be_overlooked(client, top):
    file = client.open(top, "wb", chunker="none")
    with pytest.raises(errors.UsageError, match="no chunker"):
        file.writelines([bytes(MIB)] * 100)
    with pytest.raises(errors.Interrupted, match="a write has failed"):
        file.close()
    assert not is_stored(client, top)


def test_the_options_are_those_of_store(client, top):
    for number in range(3):
        with client.open(top, "wb", keep=2, replicas=3) as file:
            file.write(b"%d" % number)
    assert [it.replicas for it in client.versions(top)] == [3, 3]
    with client.open(f"{top}/secret", "wb", encrypt=True) as file:
        file.write(data := random.randbytes(2 * MIB + 1))
    assert content(client, file.stored.link) == data != content(client, f"ipfs://{file.stored.cid}")
    for mode, options in [("w", {}), ("r+b", {}), ("rb", {"keep": 1})]:
        with pytest.raises(errors.UsageError, match=r"mode|only for writing"):
            client.open(top, mode, **options)


def test_the_standard_library_writes_to_it(client, top):
    value = {"weights": array.array("d", range(300_000)), "raw": bytearray(2 * MIB)}
    with client.open(top, "wb") as file:
        pickle.dump(value, file)
    assert pickle.load(client.open(top)) == value
    with client.open(top, "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("a", bytes(2 * MIB))
    assert zipfile.ZipFile(client.open(top)).read("a") == bytes(2 * MIB)
    with client.open(top, "wb") as file, gzip.open(file, "wt") as text:
        text.write("line\n")
    assert gzip.decompress(content(client, top)) == b"line\n"


def test_a_buffer_may_be_reused_and_memory_is_bounded(client, top):
    """`torch.save` passes views of a tensor's memory, of any size."""
    tensor = bytearray(b"a" * 24 * MIB)
    tracemalloc.start()
    try:
        with client.open(top, "wb") as file:
            file.write(memoryview(tensor).cast("f", (6, MIB)))
            tensor[-1] = 0
        assert tracemalloc.get_traced_memory()[1] < 10 * MIB
    finally:
        tracemalloc.stop()
    assert content(client, top) == b"a" * 24 * MIB


def test_the_node_hears_from_a_writer_that_pauses(client, top, monkeypatch):
    def record(self, name, *args, real=request_stream.RequestStream.record, **kwargs):
        if kwargs.get("body") == b"":
            kept_alive.set()
        real(self, name, *args, **kwargs)

    kept_alive = threading.Event()
    monkeypatch.setattr(request_stream, "KEEPALIVE_S", 0)
    monkeypatch.setattr(request_stream.RequestStream, "record", record)
    with client.open(top, "wb") as file:
        file.write(bytes(MIB + 1))
        assert kept_alive.wait(30)
    assert content(client, top) == bytes(MIB + 1)


def test_store_takes_an_iterable(client, top):
    def failing():
        yield bytes(3 * MIB)
        raise KeyError

    pieces = [b"a", b"", bytearray(2 * MIB), memoryview(b"z")]
    assert content(client, client.store(iter(pieces), name=top).name) == b"".join(pieces)
    assert client.store([]).size == 0
    with pytest.raises(KeyError):
        client.store(failing(), name=f"{top}-failed")
    with pytest.raises(errors.UsageError, match="iterable of bytes, not str"):
        client.store([b"a", "b"], name=f"{top}-failed")
    assert not is_stored(client, f"{top}-failed")


def test_a_pickled_client_has_paths_and_no_secrets(cluster, tls_dir, top, tmp_path, monkeypatch):
    (key_file := tmp_path / "key").write_text("ab" * 32)
    key_file.chmod(0o600)
    with Client(cluster[1].address, tls_dir=os.path.relpath(tls_dir), key_file="key", passphrase="sesame") as client:
        link = client.store([b"secret"], name=top, encrypt="key-file").link
        pickled = pickle.dumps(client)
    lines = [line for path in tls_dir.iterdir() for line in path.read_bytes().splitlines() if len(line) > 30]
    assert lines and not any(it in pickled for it in [b"sesame", b"abab", b"\xab\xab", *lines])
    monkeypatch.chdir("/")
    with pickle.loads(pickled) as copy, multiprocessing.get_context("spawn").Pool(1) as workers:
        assert copy.address == cluster[1].address and content(copy, link) == b"secret"
        assert workers.apply(operator.methodcaller("stat", link), [copy]).size == 6


def test_a_transposed_array_is_refused_as_by_other_files(client, top):
    buffers = pytest.importorskip("_testbuffer")
    array, transposed = (buffers.ndarray([*range(6)], shape=[2, 3], flags=it) for it in (0, buffers.ND_FORTRAN))
    with client.open(top, "wb") as file:
        with pytest.raises(BufferError):
            file.write(transposed)
        file.write(array)
    assert content(client, top) == array.tobytes()
