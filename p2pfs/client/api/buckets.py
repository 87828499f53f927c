"""Client methods that create and delete buckets, list their objects, and move folders to and from them."""

import os
import warnings
from collections.abc import Callable, Iterator, Sequence
lazy import glob

from p2pfs import errors
from p2pfs.buckets.names import SCHEME, check_text, is_folder_name, split_name
from p2pfs.buckets.verbs import (
    CREATEBUCKET,
    DELETEBUCKET,
    ENCRYPTS,
    LISTOBJECTS,
    Bucket,
    BucketName,
    ByBucket,
    NewBucket,
    ObjectsRequest,
    ObjectVersion,
)
from p2pfs.client.answers import FetchedObjects, StoredObjects
from p2pfs.client.api.list_and_remove import NamesApi
from p2pfs.client.argument_checks import checks_arguments
from p2pfs.client.part_files import local_errors, local_path
from p2pfs.client.rpc.calls import OnProgress
from p2pfs.pins.verbs import StoreOptions
lazy from p2pfs.admin.verbs import APPLY, Applied, ApplyRequest
lazy from p2pfs.client.apply_file import read_declarations
lazy from p2pfs.client.download.get_objects import get_objects
lazy from p2pfs.client.download.get_options import GetOptions
lazy from p2pfs.client.upload.exclude import build_selection
lazy from p2pfs.client.upload.send_objects import ObjectsUpload


@checks_arguments
class BucketsApi(NamesApi):
    """Operations on buckets that need no S3 gateway."""

    def create_bucket(self, name: str, *, object_lock: bool = False) -> Bucket:
        """Create a private bucket. `object_lock` turns on Object Lock and versioning.

        Raises UsageError for an invalid name, and Refused if the bucket exists.
        """
        return self._call(CREATEBUCKET, NewBucket(name, bool(object_lock)))

    def delete_bucket(self, name: str) -> Bucket:
        """Delete an empty bucket with its settings and unfinished uploads.

        Raises NotFound, Refused if it has objects, versions or delete markers, and Forbidden if it has settings and the
        role is not admin.
        """
        return self._call(DELETEBUCKET, BucketName(name))

    def apply(
        self, path: str | os.PathLike[str], *, dry_run: bool = False,
        on_result: Callable[[Applied], object] | None = None,
    ) -> list[Applied]:
        """Create the buckets and access keys that an INI file describes, and give them its settings.

        All is checked before the first change, and nothing is deleted. After a failure, `on_result` has been told what
        was done, and the call can be repeated. Raises ConfigError for the file, and Refused.
        """
        results = []
        for result in self._rows(APPLY, ApplyRequest(read_declarations(local_path(path)), bool(dry_run))):
            results.append(result)
            if on_result is not None:
                on_result(result)
        return results

    def objects(self, prefix: str, *, versions: bool = False) -> Iterator[ObjectVersion]:
        """Stream the objects whose names begin with `s3://BUCKET/PREFIX`, by key. Raises NotFound.

        `versions` adds older versions and delete markers, newest first.
        """
        return (it.version for it in self._rows(LISTOBJECTS, ObjectsRequest(prefix, bool(versions))))

    def store_objects(
        self, directory: str | os.PathLike[str], name: str, *, chunker: str | None = None, hash: str | None = None,
        dry_run: bool = False, encrypt: bool | str | None = None, progress: OnProgress | None = None,
        exclude: str | Sequence[str] = (),
        exclude_from: str | os.PathLike[str] | Sequence[str | os.PathLike[str]] = (), one_file_system: bool = False,
        strict: bool = True,
    ) -> StoredObjects:
        """Store each file below a directory as an object, named `s3://BUCKET/PREFIX/` plus its relative path.

        Objects appear one by one, and none is removed. The options are those of `store`, but only the bucket's
        default encryption can apply. A symbolic link counts as an entry that cannot be stored. Raises as `store` does.
        """
        if self._secrets.key_source(encrypt) is not None:
            raise errors.UsageError("encrypted content cannot be an object: S3 clients could not read it")
        path, name = local_path(directory), _folder_name(name)
        if os.path.exists(path) and not os.path.isdir(path):
            raise errors.UsageError(f"{path} is not a directory; use store for a file")
        selection = build_selection(path, exclude, exclude_from, one_file_system, strict, dry_run=dry_run)
        encrypts = self._encrypts(name, chunker)
        options = StoreOptions(chunker=chunker, hash=hash)
        upload = ObjectsUpload(self._calls, name, options, selection, self._deadline(), progress, encrypts)
        stored = upload.run(path, dry_run)
        for pattern in stored.unmatched:
            if pattern.is_mistake:
                warnings.warn(pattern.reason, stacklevel=3)  # the caller, above the argument checks
        return stored

    def _encrypts(self, name: str, chunker: str | None) -> bool:
        """Return whether the bucket in a name takes only encrypted objects. Raises NotFound before any upload."""
        encrypts = self._call(ENCRYPTS, ByBucket(split_name(name)[0])).encrypts
        if encrypts and chunker is not None:
            raise errors.UsageError("the bucket encrypts its objects, whose blocks have a fixed size; give no chunker")
        return encrypts

    def get_objects(
        self, name: str, path: str | os.PathLike[str] | None = None, *, update: bool = False, delete: bool = False,
        dry_run: bool = False, progress: OnProgress | None = None, force: bool = False, use_umask: bool = False,
    ) -> FetchedObjects:
        """Download the objects below `s3://BUCKET/PREFIX/` into the directory `path`, by default named like the folder.

        The directory must be new or empty unless `update` is set. The options are those of `get`. Objects that cannot
        be files are skipped and listed in the result. A bucket does not know what a store left out, so `delete`
        needs `force`.

        Raises NotFound if no key has the prefix, and what `get` raises.
        """
        if (delete or dry_run) and not update:
            raise errors.UsageError("delete and dry_run require update=True")
        name, target = _folder_name(name), None if path is None else local_path(path)
        options = GetOptions(force, delete, dry_run, use_umask)
        with local_errors(target=target):
            return get_objects(self._calls, name, target, self._deadline(), progress, update=update, options=options)

    def is_in_bucket(self, name: str) -> bool:
        """Return whether a name has the form `s3://BUCKET[/KEY]`, and is not a pin's, as older versions allowed."""
        return name.startswith(SCHEME) and name != SCHEME and not self._is_pin_name(name)

    def _is_pin_name(self, name: str) -> bool:
        """Return whether an `s3://` name means a pin. Such pins must exist, so a mistyped bucket stays an error."""
        bucket = split_name(name)[0]
        if bucket in [it.name for it in self.buckets()]:
            return False
        pattern = f"{SCHEME}{glob.escape(bucket)}*"
        return any(
            split_name(pin.name)[0] == bucket for pins in (self.names, self.removed) for pin in [*pins(pattern=pattern)]
        )


def _folder_name(name: str) -> str:
    """Return `s3://BUCKET/PREFIX/` for a folder or a whole bucket. Raises UsageError for any other name."""
    bucket, prefix = split_name(check_text(name))
    if not is_folder_name(name):
        raise errors.UsageError(f"{name}: the name of a folder ends with a slash: {SCHEME}{bucket}/{prefix}/")
    return f"{SCHEME}{bucket}/{prefix}"
