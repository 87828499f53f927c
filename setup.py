"""For `pip install .`; everything else is in setup.cfg."""

import platform

from setuptools import Extension, setup

# Optional: without a C compiler, or on another processor, hashlib does its work.
FASTER = [
    Extension("p2pfs.core.ipld._sha256", ["p2pfs/core/ipld/_sha256.c"], optional=True, py_limited_api=True)
] if platform.machine() == "x86_64" else []

setup(ext_modules=FASTER)
