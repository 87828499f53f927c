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
    EXTENSIONS += [
        Extension(
            f"p2pfs.formats.ipld.{name}", [f"p2pfs/formats/ipld/{name}.c"],
            depends=["p2pfs/formats/ipld/_sha256_constants.h"],
            optional=True, py_limited_api=True,
        )
        for name in ("_sha256", "_lanes")
    ]

setup(ext_modules=EXTENSIONS)
