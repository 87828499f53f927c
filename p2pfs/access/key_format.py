"""S3 access keys: what they and their secrets may consist of, and the kinds of their rows."""

import re
from typing import Any

from p2pfs.protocol.rights import WRITE_ONCE_ROLES

ACCESS_KEY = re.compile(r"[A-Za-z0-9._-]{3,128}")
ACCESS_KEY_RULE = "an access key must have 3 to 128 letters, digits, dots, hyphens and underscores"
SECRET_KEY = re.compile(r"[\x21-\x7e]{8,128}")
SECRET_KEY_RULE = "a secret key must have 8 to 128 visible ASCII characters"
REGION = "p2pfs"
"""Any region is accepted. With this one, boto3 presigns URLs with Signature Version 4."""
KEY = "key"
LIMITED_KEY = "limited-key"
"""An access key with an expiry or several buckets. Older versions would ignore those limits, so they must not find it.
"""
RESTRICTED_KEY = "restricted-key"
"""An access key with a prefix or the role `backup`, which the versions that know LIMITED_KEY must not find either."""
KEY_USE = "key-use"
"""When an access key was last used. In a backup, the key's own row has that time, as `used`."""
KEY_KINDS = (RESTRICTED_KEY, LIMITED_KEY, KEY)
"""The kinds of access keys. If an older version gave one name to several, the first one counts."""


def is_restricted(key: dict[str, Any]) -> bool:
    """Return whether an access key with this value is of the kind RESTRICTED_KEY."""
    return bool(key.get("prefix")) or key.get("role") in WRITE_ONCE_ROLES
