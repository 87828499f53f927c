"""Makes a certificate for a gateway on loopback."""

import subprocess
from pathlib import Path


def self_signed(folder: Path, name: str = "gateway") -> tuple[Path, Path]:
    """Write `cert.pem` with the common name `name`, and `key.pem`. Return their paths."""
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2",
         "-subj", f"/CN={name}", "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", "key.pem", "-out", "cert.pem"],
        cwd=folder, check=True, capture_output=True,
    )
    (folder / "key.pem").chmod(0o600)
    return folder / "cert.pem", folder / "key.pem"
