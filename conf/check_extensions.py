"""Fails unless the p2pfs of this Python has its C extensions. They are optional, so nothing else would notice."""

import importlib.util
import platform
import socket
import ssl
import sys

from p2pfs.net import _bulk_tls

near, far = socket.socketpair()
connection = ssl.create_default_context().wrap_socket(near, server_hostname="localhost", do_handshake_on_connect=False)
if _bulk_tls.find(connection._sslobj) is None:
    sys.exit("p2pfs cannot share the OpenSSL of this Python. Use one that loads it as a shared library, "
             "such as conda-forge's or one built from source")
# These cannot be imported if the builder's CPU lacks their instructions.
for name in ("_sha256", "_lanes") if platform.machine() == "x86_64" else ():
    if importlib.util.find_spec(f"p2pfs.formats.ipld.{name}") is None:
        sys.exit(f"{name}.c was not compiled")
