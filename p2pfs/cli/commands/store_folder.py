"""Implements `store` of a directory into a bucket."""

from __future__ import annotations

import os
import warnings
from typing import TYPE_CHECKING, Any

from p2pfs import errors
from p2pfs.cli.invocation import Invocation, jsonable, plural, size
from p2pfs.core.buckets.names import SCHEME

if TYPE_CHECKING:
    from p2pfs.client.bucket_answers import StoredObjects

NOT_FOR_OBJECTS = {
    "--replicas": "redundancy is a setting of the bucket", "--parity": "redundancy is a setting of the bucket",
    "--keep": "a lifecycle rule of the bucket limits versions", "--expires": "a lifecycle rule of the bucket does that",
    "--preserve": "objects have no modes and times",
}


def is_store_into_bucket(call: Invocation, path: str) -> bool:
    """Return whether `store` is to put a directory's files into a bucket."""
    name = call.options["--name"]
    return name is not None and path != "-" and os.path.isdir(path) and call.client.is_in_bucket(name)


def store_folder(call: Invocation, path: str, **exclusions: Any) -> StoredObjects:
    """Store each file of a directory as an object, and print how many there are."""
    options = call.options
    for option, reason in NOT_FOR_OBJECTS.items():
        if options[option] not in (None, False):
            raise errors.UsageError(f"{option} cannot be used with --name={SCHEME}...: {reason}")
    # The caller prints the warnings about patterns.
    with call.output.progress(path) as progress, warnings.catch_warnings(action="ignore", category=UserWarning):
        stored = call.client.store_objects(
            path, options["--name"], chunker=options["--chunker"], hash=options["--hash"], dry_run=options["--dry-run"],
            encrypt=call.encrypt, progress=progress, strict=bool(options["--strict"]), **exclusions,
        )
    text = f"{stored.name}: {plural(stored.objects, 'object')}, {size(stored.size)}"
    if stored.empty_directories:
        text += f"; {plural(stored.empty_directories, 'empty folder')} not stored"
    call.output.result(
        {**jsonable(stored), "path": path, "dry_run": options["--dry-run"]}, text + " (dry run)" * options["--dry-run"]
    )
    return stored
