"""The client side of EXPORT, which writes a CAR to a file."""

import io
import os
from typing import IO

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.download import special_files
from p2pfs.client.download.file_attributes import NO_ATTRS, saving
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.rpc.calls import Calls, OnProgress
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.pins.verbs import EXPORT, ByRef, ExportEnd
from p2pfs.protocol.verbs import Progress


def export_car(
    calls: Calls, ref: str, file: str | os.PathLike[str] | IO[bytes], options: GetOptions, deadline: Deadline,
    progress: OnProgress | None,
) -> ExportEnd:
    """Write a CARv1 to a path or binary file object."""
    if not isinstance(file, (str, os.PathLike)):
        return _write(calls, ref, file, deadline, progress)
    target = part_files.local_path(file)
    if not target:
        raise errors.UsageError("the output path is empty; - is standard output")
    if special_files.is_special(target):
        with special_files.open_special(target, options.force, deadline) as opened:
            return _write(calls, ref, opened, deadline, progress)
    if os.path.isdir(target):
        raise errors.Refused(f"{target} is a folder; name a file")
    with part_files.local_errors():
        part_files.check_target(target, "file", options.force)
    origin = options.find_origin(calls, ref, None, deadline)
    with part_files.local_errors(target=target), saving(target, "car", origin, NO_ATTRS, options.force) as fd:
        os.ftruncate(fd, 0)
        try:
            with open(fd, "wb", closefd=False) as car:
                end = _write(calls, ref, car, deadline, progress)
        except BaseException:
            # A partial CAR cannot be resumed.
            os.ftruncate(fd, 0)
            raise
    return end


def _write(calls: Calls, ref: str, file: IO[bytes], deadline: Deadline, progress: OnProgress | None) -> ExportEnd:
    if isinstance(file, io.TextIOBase):
        raise errors.UsageError("a CAR needs a binary file, but this one is in text mode")
    parts = calls.stream(deadline, EXPORT, ByRef(ref))
    done = 0
    for part in parts:
        special_files.write_all(file, [part])
        done += len(part)
        if progress is not None:
            progress(Progress(done, None))
    file.flush()
    return parts.end
