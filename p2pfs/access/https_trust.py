"""Tells clients which authorities to trust for `[gateway] auto_https`: in shell commands, and in share links."""

import base64
import hashlib
import shlex

AWS = ("AWS_CA_BUNDLE",)
"""The variables that name the file, for aws and boto3."""
CURL = ("CURL_CA_BUNDLE", "SSL_CERT_FILE")
"""Also for Python's `requests` and `urllib`."""
RCLONE = ("RCLONE_CA_CERT",)
RESTIC = ("RESTIC_CACERT", "SSL_CERT_FILE")
"""restic before 0.16 has no variable of its own."""
MOST = (*AWS, "SSL_CERT_FILE")
"""Also for curl, Python's `ssl`, and programs in Go on Linux."""
FRAGMENT = "#ca="
"""Precedes the fingerprint of the authority's certificate (DER) in a share link. No server sees a fragment."""


def shell_lines(pem: str, variables: tuple[str, ...]) -> list[str]:
    """Return commands that save the authorities and have a client trust them; none if `pem` is empty.

    They contain the certificates, so that they work on any machine, and fetch nothing that could be forged.
    """
    if not pem:
        return []
    file = f'"$HOME/p2pfs-ca-{fingerprint(pem.encode())[:8]}.pem"'
    return [
        f"printf '%s\\n' {shlex.join(pem.splitlines())} > {file}",
        "export " + " ".join(f"{it}={file}" for it in variables),
        *["unset AWS_CA_BUNDLE"] * (variables == RCLONE),  # older versions of rclone do not start with it
    ]


def fingerprint(data: bytes) -> str:
    """Return the first 160 bits of the SHA-256, in base32."""
    return base64.b32encode(hashlib.sha256(data).digest()[:20]).decode("ascii").lower()
