"""Reads the credentials for a mirror's source. The cluster keeps them, so the files are needed only once."""

import os
import re

from p2pfs import errors
from p2pfs.base import ini
from p2pfs.client import credentials_file
from p2pfs.net import pem

MAX_FILE_CHARS = 16 * 1024
MAX_CA_CHARS = 8 * 1024
_SECTION = re.compile(r"^[ \t]*\[[ \t]*(?:profile )?([^]\n]*)\]", re.MULTILINE)
_OPTION = re.compile(
    r"""(?:^|[\s:])(?:aws_|aws_default_|minio_|minio_site_)?(region|ca_bundle)\s*[=:]\s*("[^"]*"|'[^']*'|\S+)""",
    re.IGNORECASE,
)
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


def read_credentials(path: str, source: str, profile: str | None) -> dict[str, str]:
    """Return what a node needs to connect to this source. Raises UsageError."""
    if "://" in source:
        if "@" in source or "?" in source:
            raise errors.UsageError("the address must not contain a key, since `status` shows it; use --credentials")
        return _read_s3(os.path.expanduser(path), profile)
    if profile:
        raise errors.UsageError("a profile is for the credentials of an S3 server")
    try:
        return {
            name: pem.read_file(os.path.expanduser(f"{path}/{name}"), MAX_FILE_CHARS).decode()
            for name in ("ca.pem", "cert.pem", "key.pem")
        }
    except OSError as error:
        raise errors.UsageError(
            f"{error.filename}: {error.strerror}; HOST:PORT needs the directory that `p2pfs-cli grant --role=mirror` "
            "made at the source, and the address of an S3 server begins with https:// or http://"
        ) from None


def read_secrets(path: str) -> list[str]:
    """Return the cluster secrets in a `secret_file` or an `own-secret`. Raises UsageError."""
    try:
        lines = _read(path).splitlines()
    except OSError as error:
        raise errors.UsageError(f"{path}: {error.strerror}") from None
    secrets = [line for line in map(str.strip, lines) if line and not line.startswith("#")]
    if not secrets or any(" " in it or not it.isprintable() for it in secrets):
        raise errors.UsageError(f"{path} is not a file with a cluster secret on each line")
    return secrets


def _read_s3(path: str, profile: str | None) -> dict[str, str]:
    data = _read_key_file(path)
    key = credentials_file.parse(data, path, profile)
    options = _options(ini.decode(data, "input from", path), key.access_key, profile)
    credentials = {"access_key": key.access_key, "secret_key": key.secret_key, "region": options.get("region", "")}
    if options.get("ca_bundle"):
        bundle = os.path.join(os.path.dirname(path), os.path.expanduser(options["ca_bundle"]))
        try:
            text = pem.read_file(bundle).decode()
        except OSError as error:
            raise errors.UsageError(f"{bundle}: {error.strerror}; {path} names it as the CA bundle") from None
        credentials["ca"] = "\n".join(_CERTIFICATE.findall(text))  # the file may have a private key too
        if not 0 < len(credentials["ca"]) <= MAX_CA_CHARS:
            raise errors.UsageError(f"{bundle} must have the server's CA in PEM format, in up to {MAX_CA_CHARS} bytes")
    return credentials


def _options(text: str, access_key: str, profile: str | None) -> dict[str, str]:
    """Return `region` and `ca_bundle` from the section that has the key."""
    pieces = ["", *_SECTION.split(text)]
    return {
        option.lower(): ini.unquote(value)
        for name, section in zip(pieces[::2], pieces[1::2], strict=True)
        if (name.strip() == profile if profile else access_key in section)
        for line in section.splitlines() for option, value in _OPTION.findall(re.split(r"(?:^|\s)[#;]", line)[0])
    }


def _read_key_file(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read(credentials_file.MAX_BYTES + 1)
    except OSError as error:
        raise errors.UsageError(
            f"{path}: {error.strerror}; an S3 server needs an env file or an AWS credentials file"
        ) from None


def _read(path: str) -> str:
    with open(os.path.expanduser(path), encoding="utf-8-sig", errors="replace") as file:
        return file.read(MAX_FILE_CHARS)
