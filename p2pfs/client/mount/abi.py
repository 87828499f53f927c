"""The messages of FUSE 7.28 that a read-only file system needs. Source: fuse(4), and Linux's `uapi/linux/fuse.h`."""

import enum
from struct import Struct

VERSION = 7, 28
ROOT_ID = 1
MAX_REQUEST_BYTES = 16 * 1024
MAX_WRITE_BYTES = 4096
NOTIFY_INVAL_ENTRY = 3
NOTIFY_PRUNE = 9
"""Of FUSE 7.45. Older kernels answer with EINVAL."""


class Opcode(enum.IntEnum):
    """Others get ENOSYS. For OPEN, that tells the kernel to open files by itself, and to keep their cached pages."""

    LOOKUP = 1
    FORGET = 2
    GETATTR = 3
    READLINK = 5
    READ = 15
    STATFS = 17
    INIT = 26
    OPENDIR = 27
    RELEASEDIR = 29
    BATCH_FORGET = 42
    READDIRPLUS = 44


class Capability(enum.IntFlag):
    """The flags of INIT."""

    ASYNC_READ = 1 << 0
    DO_READDIRPLUS = 1 << 13
    NO_OPEN_SUPPORT = 1 << 17
    PARALLEL_DIROPS = 1 << 18
    MAX_PAGES = 1 << 22
    CACHE_SYMLINKS = 1 << 23


IN_HEADER = Struct("=4xIQQ16x")  # opcode, unique, node ID
OUT_HEADER = Struct("=IiQ")  # length, -errno or a notification, unique
INIT_IN = Struct("=IIII")  # major, minor, max_readahead, flags
INIT_OUT = Struct("=IIIIHHIIH34x")  # the same; max_background, congestion_threshold, max_write, time_gran, max_pages
ATTR = Struct("=QQQqqqIIIIIII4xI4x")  # ino, size, blocks, 3 times, their nanoseconds, mode, nlink, uid, gid, blksize
ENTRY_OUT = Struct("=Q8xQQ8x")  # node ID, seconds for which the name and the attributes are valid; ATTR follows
ATTR_OUT = Struct("=Q8x")  # seconds for which the attributes are valid; ATTR follows
OPEN_OUT = Struct("=Q8x")  # handle
READ_IN = Struct("=QQI")  # handle, offset, size
NUMBER_IN = Struct("=Q")  # the handle of RELEASEDIR, or the lookups of FORGET
FORGET_ONE = Struct("=QQ")  # node ID, lookups; BATCH_FORGET has eight bytes before them
DIRENT = Struct("=QQII")  # ino, offset of the next, length of the name, type; the name follows, padded to eight bytes
STATFS_OUT = Struct("=40xIII28x")  # block size, longest name, fragment size
PRUNE_OUT = Struct("=I12x")  # how many node IDs follow
INVAL_ENTRY_OUT = Struct("=QI4x")  # parent's node ID, length of the name; the name follows, with a zero
