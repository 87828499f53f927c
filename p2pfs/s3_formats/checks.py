"""Checks names, sizes, locks and bucket settings for S3 and the HTTP API alike. All checks raise S3Error."""

from p2pfs.buckets import transactions
from p2pfs.buckets.names import is_bucket_name
from p2pfs.buckets.object_lock import Lock
from p2pfs.buckets.rows import BucketInfo
from p2pfs.ledger.rows import MAX_KEY_BYTES, MAX_VALUE_BYTES, Txn
from p2pfs.s3_formats.error_codes import S3Error


def check_bucket_name(name: str) -> None:
    """Raise S3Error InvalidBucketName unless the name is valid for a bucket."""
    if not is_bucket_name(name):
        raise S3Error("InvalidBucketName", BucketName=name)


def check_key(key: str) -> str:
    """Return the key unchanged, or raise S3Error KeyTooLongError."""
    if len(key.encode()) > MAX_KEY_BYTES:
        raise S3Error("KeyTooLongError", Size=str(len(key.encode())), MaxSizeAllowed=str(MAX_KEY_BYTES))
    return key


def check_size(change: Txn) -> Txn:
    """Return the transaction unchanged, or raise S3Error MetadataTooLarge if a value does not fit in its row."""
    for _, value in change.rows:
        if value is not None and len(value) > MAX_VALUE_BYTES:
            raise S3Error("MetadataTooLarge", f"{len(value)} bytes of metadata; the limit is {MAX_VALUE_BYTES}")
    return change


def check_versioning(bucket: BucketInfo, status: str) -> None:
    """Check a new versioning status."""
    if bucket.lock and status != "Enabled":
        raise S3Error("InvalidBucketState", "Versioning cannot be suspended with Object Lock")


def check_lock(bucket: BucketInfo) -> None:
    """Check that Object Lock may be configured."""
    if bucket.versioning != "Enabled":
        raise S3Error("InvalidBucketState", "Versioning must be 'Enabled' on the bucket to apply Object Lock")


def check_lockable(bucket: BucketInfo, lock: Lock) -> None:
    """Raise S3Error InvalidRequest if a lock is requested in a bucket without Object Lock."""
    try:
        transactions.check_lockable(bucket, lock)
    except transactions.NoObjectLock as error:
        raise S3Error("InvalidRequest", str(error)) from None


def lock_denial(text: str, confirmed_ms: int | None) -> S3Error:
    """Return the AccessDenied error for a lock violation, with a hint if the cluster time is unconfirmed."""
    unconfirmed = "; no retention ends while the time is not confirmed, see p2pfs-cli status"
    return S3Error("AccessDenied", text + unconfirmed if confirmed_ms is None else text)
