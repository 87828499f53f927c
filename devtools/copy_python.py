"""Copies the Python that runs it, for a Debian that has none: python -m devtools.copy_python FOLDER PREFIX

FOLDER will be PREFIX on the other machine. It gets the interpreter, the standard library, the headers, and the shared
libraries that this Python brought along, with their licences. Packages that pip has already put there are made to use
those libraries too. It needs binutils and patchelf.
"""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterable
from pathlib import Path

HOME = Path(sys.base_prefix)
CONFIGURED = Path(sysconfig.get_config_var("BINDIR")).parent
"""HOME as sysconfig's files spell it. The two differ if Python is started through a link."""
NAME = f"python{sysconfig.get_python_version()}"
UNUSED = (
    "__pycache__", "*.a", "*.o", "*.orig", "site-packages", "sitecustomize.py", "EXTERNALLY-MANAGED",
    "build-details.json", "test", "_test*", "_ctypes_test.*", "_xxtestfuzz.*", "xx*",
    # These need further libraries, some of them under the GPL.
    "idlelib", "tkinter", "turtle*", "_tkinter.*", "curses", "_curses*", "readline.*", "_dbm.*", "_gdbm.*",
    "_uuid.*",  # optional, and its library writes below the prefix in which it was built
)
LICENSES = Path(__file__).resolve().parents[1] / "conf/licenses"
"""The upstream text for each library. A Python's prefix does not have them."""
PROJECTS = {
    "libcrypto": "openssl", "libssl": "openssl", "libicudata": "libicu", "libicui18n": "libicu", "libicuuc": "libicu",
}
"""The libraries whose text in `LICENSES` has another name than they."""
PUBLIC_DOMAIN = {"libsqlite3"}
SITECUSTOMIZE = '''\
"""This Python's OpenSSL would look for these where it was built. The values are the defaults of Debian's."""
import os

os.environ.setdefault("SSL_CERT_FILE", "/etc/ssl/certs/ca-certificates.crt")
os.environ.setdefault("SSL_CERT_DIR", "/etc/ssl/certs")
os.environ.setdefault("OPENSSL_CONF", "/etc/ssl/openssl.cnf")
os.environ.setdefault("OPENSSL_MODULES", "/usr/lib/{multiarch}/ossl-modules")
'''


def copy_python(folder: Path, prefix: Path) -> None:
    """Copy this Python to `folder`, so that it needs no path of this machine once that is `prefix`."""
    stdlib, interpreter = Path(sysconfig.get_path("stdlib")), Path(sys.executable).resolve()
    library = folder / "lib" / NAME
    shutil.copytree(stdlib, library, ignore=shutil.ignore_patterns(*UNUSED), dirs_exist_ok=True)
    shutil.copytree(sysconfig.get_path("include"), folder / "include" / NAME)
    (folder / "bin").mkdir(exist_ok=True)
    shutil.copy(interpreter, folder / "bin" / NAME)
    (folder / "bin/python3").symlink_to(NAME)

    modules = list(library.glob("lib-dynload/*.so"))
    own = _own_libraries(interpreter, *(stdlib / it.relative_to(library) for it in modules))
    copy_licenses(own, folder / "licenses")
    for path in own:
        shutil.copy(path, folder / "lib")
        if path.name.startswith(("libssl.", "libcrypto.")):  # so that _bulk_tls.c is linked with these
            (folder / "lib" / f"{path.name.partition('.')[0]}.so").symlink_to(path.name)
    if (folder / "lib/libssl.so").exists():
        shutil.copytree(HOME / "include/openssl", folder / "include/openssl")
        (library / "sitecustomize.py").write_text(SITECUSTOMIZE.format(multiarch=sysconfig.get_config_var("MULTIARCH")))

    _run("strip", "--strip-debug", folder / "bin" / NAME, *modules, *(folder / "lib" / it.name for it in own))
    for path in (folder / "bin" / NAME, *folder.rglob("*.so"), *folder.rglob("*.so.*")):
        if not path.is_symlink():
            _relocate(path, folder / "lib")
    if str(CONFIGURED) != "/usr":
        for path in library.glob("_sysconfig*"):  # the compiler's flags, and where zoneinfo looks
            text = path.read_text().replace(str(CONFIGURED), str(prefix))
            path.write_text(text.replace(f"{prefix}/share/zoneinfo", "/usr/share/zoneinfo"))


def copy_licenses(libraries: Iterable[Path], folder: Path) -> None:
    """Copy the licence of each shared library to `folder`. Exits if one is not known, since it may not be passed on."""
    folder.mkdir(exist_ok=True)
    for name in {it.name.partition(".")[0] for it in libraries} - PUBLIC_DOMAIN:
        text = LICENSES / f"{PROJECTS.get(name, name)}.txt"
        if not text.exists():
            sys.exit(f"this Python brings {name} along: save its licence as {text}; list it in conf/debian/copyright")
        shutil.copy(text, folder)


def _own_libraries(*binaries: Path) -> set[Path]:
    """Return what the binaries load from this Python's prefix. Every Debian has libgcc_s."""
    loaded = (Path(os.path.normpath(it)) for it in re.findall(r"=> (/.*) \(", _run("ldd", *binaries)))
    return {it for it in loaded if it.parent.samefile(HOME / "lib") and not it.name.startswith("libgcc_s.")}


def _relocate(binary: Path, libraries: Path) -> None:
    """Replace the absolute paths in which the binary looks for libraries with a relative one."""
    paths = [it for it in _run("patchelf", "--print-rpath", binary).strip().split(":") if it]
    relative = [it for it in paths if it.startswith("$ORIGIN")]
    if relative != paths:
        relative.append(f"$ORIGIN/{libraries.relative_to(binary.parent, walk_up=True)}")
        _run("patchelf", "--force-rpath", "--set-rpath", ":".join(relative), binary)


def _run(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    copy_python(Path(sys.argv[1]), Path(sys.argv[2]))
