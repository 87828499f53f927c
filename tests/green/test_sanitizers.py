"""Runs the tests of the C extensions against builds with AddressSanitizer and UndefinedBehaviorSanitizer."""

import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.plugins.skips import HAS_AVX2, HAS_SHA, NO_AVX2, NO_SHA

ROOT = Path(__file__).parents[2]
FLAGS = ("-shared", "-fPIC", "-O1", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
PROGRAM = """
import importlib.machinery, sys

name, library, *arguments = sys.argv[1:]

class Finder:
    def find_spec(wanted, path, target=None):
        loader = importlib.machinery.ExtensionFileLoader(name, library)
        return importlib.machinery.ModuleSpec(name, loader, origin=library) if wanted == name else None

sys.meta_path.insert(0, Finder)
import p2pfs.patched, pytest
code = pytest.main(["-q", "-s", "--assert=plain", "-p", "no:cacheprovider", *arguments])
assert code or library in open("/proc/self/maps").read()
sys.exit(code)
"""

pytestmark = pytest.mark.trouble


@pytest.mark.parametrize(("module", "needs", "tests"), [
    ("p2pfs.net._bulk_tls", ["-lssl", "-lcrypto"], ["tests/green/greenlet_bulk_tls.py", "-k", "not python"]),
    pytest.param(
        "p2pfs.formats.ipld._sha256", [],
        ["tests/unit/formats/ipld/test_sha256.py", "-k", "not incremental and not forked"],
        marks=pytest.mark.skipif(not HAS_SHA, reason=NO_SHA),
    ),
    pytest.param(
        "p2pfs.formats.ipld._lanes", [], ["tests/unit/formats/ipld/test_multibuffer_hashes.py", "-k", "not hashlib"],
        marks=pytest.mark.skipif(not HAS_AVX2, reason=NO_AVX2),
    ),
], ids=["tls", "sha256", "lanes"])
def test_under_sanitizers(tmp_path: Path, module: str, needs: list[str], tests: list[str]) -> None:
    pytest.importorskip(module, reason=f"{module} cannot be built or used on {platform.machine()} here",
                        exc_type=ImportError)
    if shutil.which("gcc") is None:
        pytest.skip("gcc is not installed")
    runtime = subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip()
    if not os.path.isabs(runtime):
        pytest.skip("gcc's libasan is not installed")
    library, source = str(tmp_path / "sanitized.so"), ROOT / f"{module.replace('.', '/')}.c"
    subprocess.run(["gcc", *FLAGS, f"-I{sysconfig.get_path('include')}", source, "-o", library, *needs], check=True)
    environment = os.environ | {
        # greenlet is in C++, whose exceptions the sanitizer can only intercept if it finds their library at the start.
        "LD_PRELOAD": f"{runtime} libstdc++.so.6",
        "ASAN_OPTIONS": "detect_leaks=0",  # the interpreter does not free everything
        "PYTHONMALLOC": "malloc",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-c", PROGRAM, module, library, f"--basetemp={tmp_path}/run", "-o", "addopts=", *tests]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[:5000]
    assert "skipped" not in done.stdout
