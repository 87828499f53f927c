"""Reference measurements of the machine itself, and preparations needed before anything is timed."""

import os
import random
import socket
import subprocess
import sys
import time
from pathlib import Path

from devtools.harness.processes import MIB, measure

PART = 4 * MIB
FREE_BYTES = 3072 * MIB
"""Memory left free after warming, enough that no allocation has to wait."""
BIG_BYTES = MIB
"""Smaller files that a run leaves behind are kept until the benchmark ends."""


def warm_memory(folder: Path) -> None:
    """Fill most free memory with the page cache of a sparse file, which the kernel evicts on demand.

    A virtual machine's host reclaims pages that stay free for a few seconds. Touching them again costs one or two CPU
    seconds per GiB, charged to whichever process comes first. A machine that has been up for a while has little free
    memory.
    """
    path = folder / "warm"
    with path.open("ab") as file:
        file.truncate(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    buffer = bytearray(2 * PART)
    with path.open("rb", buffering=0) as file:
        while os.sysconf("SC_AVPHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") > FREE_BYTES and file.readinto(buffer):
            pass


def random_file(path: Path, size: int) -> Path:
    """Create a file of random bytes, which cannot be deduplicated. It is synced and stays in the page cache."""
    generator = random.Random()
    with path.open("wb") as file:
        for offset in range(0, size, PART):
            file.write(generator.randbytes(min(PART, size - offset)))
        file.flush()
        os.fsync(file.fileno())
    return path


def small_tree(path: Path, count: int, size: int = 4096) -> Path:
    """Create and sync a directory of `count` files of random bytes."""
    path.mkdir()
    for number in range(count):
        (path / f"{number:05}").write_bytes(os.urandom(size))
    os.sync()
    return path


def copy_s(source: Path, *, durable: bool = False) -> float:
    """Return the seconds that `cp` takes for a file, plus `sync` of the copy if `durable`.

    The copy is removed before writeback starts, so that it does not slow the next measurement.
    """
    target = source.with_name(source.name + ".copy")
    seconds = measure(["cp", str(source), str(target)]).seconds
    if durable:
        seconds += measure(["sync", str(target)]).seconds
    target.unlink()
    return seconds


def copy_tree_s(source: Path) -> float:
    """Return the seconds that `cp -r` takes. The copy is synced afterwards and kept (see `empty_big_files`)."""
    seconds = measure(["cp", "-r", str(source), f"{source}.copy"]).seconds
    os.sync()
    return seconds


def empty_big_files(folder: Path) -> None:
    """Truncate all files of at least BIG_BYTES below a directory, without removing any.

    ext4 without a journal avoids inodes freed in the last five minutes, so allocation slows down after mass removals.
    Removing one run's files would penalize the next run.
    """
    for parent, _, names in os.walk(folder):
        for name in names:
            path = os.path.join(parent, name)
            if os.lstat(path).st_size >= BIG_BYTES:
                os.chmod(path, 0o600)
                os.truncate(path, 0)


def hash_s(source: Path) -> float:
    """Return the seconds that `openssl dgst -sha256` takes. The coreutils version is several times slower."""
    return measure(["openssl", "dgst", "-sha256", str(source)]).seconds


def loopback_s(size: int) -> float:
    """Return the seconds to send raw bytes between two processes over loopback, the limit for any socket transfer."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        script = (
            f"import socket; s = socket.create_connection(('127.0.0.1', {port})); b = bytes({MIB})\n"
            f"for _ in range({size // MIB}): s.sendall(b)"
        )
        sender = subprocess.Popen([sys.executable, "-c", script])
        connection, _ = listener.accept()
    buffer = bytearray(MIB)
    begin = time.monotonic()
    with connection:
        while connection.recv_into(buffer):
            pass
    seconds = time.monotonic() - begin
    sender.wait()
    return seconds


def taken_bytes(path: Path) -> int:
    """Return the space of a file, without what is preallocated after its end for later writes."""
    info = path.lstat()
    return min(512 * info.st_blocks, info.st_size + -info.st_size % 4096)
