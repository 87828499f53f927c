"""For `pip install .`; everything else is in setup.cfg."""

import platform

from setuptools import Extension, setup

# Each is optional: if it cannot be compiled, slower code in Python does its work.
EXTENSIONS = [
    Extension(
        "p2pfs.net._bulk_tls", ["p2pfs/net/_bulk_tls.c"], libraries=["ssl", "crypto"], optional=True,
        py_limited_api=True,
    ),
]
if platform.machine() == "x86_64":
    EXTENSIONS.append(
        Extension("p2pfs.core.ipld._sha256", ["p2pfs/core/ipld/_sha256.c"], optional=True, py_limited_api=True)
    )

setup(ext_modules=EXTENSIONS)
