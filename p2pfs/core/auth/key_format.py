"""The characters that S3 access keys and their secrets may have, and the region to sign for."""

from __future__ import annotations

import re

ACCESS_KEY = re.compile(r"[A-Za-z0-9._-]{3,128}")
ACCESS_KEY_RULE = "an access key must have 3 to 128 letters, digits, dots, hyphens and underscores"
SECRET_KEY = re.compile(r"[\x21-\x7e]{8,128}")
SECRET_KEY_RULE = "a secret key must have 8 to 128 visible ASCII characters"
REGION = "p2pfs"
"""Any region is accepted. With this one, boto3 presigns URLs with Signature Version 4."""
