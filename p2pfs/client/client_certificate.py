"""Creates client credentials for `--tls-dir` with GRANT. The key stays local, and the node signs the certificate."""

import os
import shutil

from p2pfs import errors
from p2pfs.access.verbs import GRANT, GrantRequest
from p2pfs.client.answers import Granted
from p2pfs.client.part_files import local_errors
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
lazy from p2pfs.net import certificates

MAX_PEM_BYTES = 64 * 1024


def grant(calls: Calls, deadline: Deadline, wanted: GrantRequest, folder: str) -> Granted:
    """Create a private `folder` with ca.pem, cert.pem and key.pem. On failure it is removed again.

    Raises Refused if it exists, NotFound if its parent does not, and the errors of GRANT.
    """
    with local_errors(folder):
        if os.path.lexists(folder):
            raise errors.Refused(f"{folder} exists; name a folder that does not")
        os.mkdir(folder, 0o700)
    try:
        key = certificates.new_key()
        request = certificates.make_csr(certificates.load_key(key)).decode("ascii")
        signed = calls.call(deadline, GRANT, wanted._replace(request=request))
        with local_errors(folder):
            _write(os.path.join(folder, "key.pem"), key)
            _write(os.path.join(folder, "cert.pem"), signed.certificate.encode("ascii", "replace"))
            _write(os.path.join(folder, "ca.pem"), signed.ca.encode("ascii", "replace"))
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    return Granted(
        signed.id, signed.name, signed.role, signed.expires, folder, signed.read, signed.write, signed.is_recorded
    )


def read(path: str) -> certificates.CertInfo:
    """Parse a certificate, or the one in a directory from `grant`. Raises NotFound, UsageError."""
    if os.path.isdir(path):
        path = os.path.join(path, "cert.pem")
    with local_errors(path), open(path, "rb") as file:
        pem = file.read(MAX_PEM_BYTES)
    try:
        return certificates.read_pem(pem)
    except ValueError:
        raise errors.UsageError(f"{path} is no certificate; give a directory from `grant`, or its cert.pem") from None


def _write(path: str, data: bytes) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
