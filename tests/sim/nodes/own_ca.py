"""Certificates of an operator's own CA."""

import os
import time
from datetime import datetime

from tests.sockets import issue_tls_files


def own_ca(folder):
    lag = datetime.now() - datetime.fromtimestamp(time.time())  # the first is the real clock
    files = issue_tls_files(folder, age_days=lag.days + 1)
    os.chmod(files.key, 0o600)
    return dict(zip(("cluster__tls_ca", "cluster__tls_cert", "cluster__tls_key"), files.files, strict=True))
