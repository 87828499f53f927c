"""Features of Linux that Python lacks: always, or if it was built for an old C library, as conda-forge's is."""

import contextlib
import errno
import os
lazy import ctypes

TCP_NOTSENT_LOWAT = 25
_FALLOC_FL_KEEP_SIZE, _FALLOC_FL_PUNCH_HOLE = 1, 2
_MFD_CLOEXEC = 1
_PR_SET_THP_DISABLE = 41


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file that is only in memory. Raises OSError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return _call("memfd_create", name.encode(), _MFD_CLOEXEC)


def copy_file_range(source: int, target: int, count: int, offset: int) -> int:
    """Copy up to `count` bytes to the same offset of another file, and return their number. Raises OSError."""
    if hasattr(os, "copy_file_range"):
        return os.copy_file_range(source, target, count, offset, offset)
    read_at, write_at = (ctypes.byref(ctypes.c_int64(offset)) for _ in range(2))
    return _call("copy_file_range", source, read_at, target, write_at, ctypes.c_size_t(min(count, 1 << 30)), 0)


def preallocate(fd: int, offset: int, length: int) -> None:
    """Allocate a range of a file without changing its length. Raises OSError."""
    _fallocate(fd, _FALLOC_FL_KEEP_SIZE, offset, length)


def punch_hole(fd: int, offset: int, length: int) -> None:
    """Free a range of a file, which then reads as zeros. Raises OSError."""
    _fallocate(fd, _FALLOC_FL_KEEP_SIZE | _FALLOC_FL_PUNCH_HOLE, offset, length)


def _fallocate(fd: int, mode: int, offset: int, length: int) -> None:
    # Only a C library with a 32-bit offset type needs the other name, and musl lacks it.
    name = "fallocate" if ctypes.sizeof(ctypes.c_long) == 8 else "fallocate64"
    _call(name, fd, mode, ctypes.c_int64(offset), ctypes.c_int64(length))


def trim_heap() -> None:
    """Give the free memory of the C library's heap back to the system, if that library is glibc."""
    with contextlib.suppress(OSError):
        _call("malloc_trim", 0)


def disable_huge_pages() -> None:
    """Keep transparent huge pages from this process and its children, if the kernel allows that."""
    with contextlib.suppress(OSError):
        _call("prctl", _PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def _call(name: str, *args: object) -> int:
    function = getattr(ctypes.CDLL(None, use_errno=True), name, None)
    if function is None:
        raise OSError(errno.ENOSYS, f"the C library has no {name}")
    if (result := int(function(*args))) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def lacks_sha_instructions() -> bool:
    """Return whether the processor is known to have no instructions for SHA-256."""
    try:
        with open("/proc/cpuinfo") as file:
            flags = next((it.split() for it in file if it.startswith(("flags", "Features"))), None)
    except OSError:
        return False
    return flags is not None and {"sha_ni", "sha2"}.isdisjoint(flags)
