"""Fuzz targets for the file of `apply`, and for the settings of its buckets."""

from p2pfs.admin.declared_buckets import DeclaredBucket, warnings
from p2pfs.admin.verbs import SETTINGS, Declaration
from p2pfs.base import ini
from p2pfs.buckets.rows import BucketInfo
from p2pfs.client.apply_file import parse_declarations

BUCKET_SETTINGS = tuple(it for it in SETTINGS["bucket"] if it != "parity")
_EMPTY = BucketInfo("one", 1, 0)


def parse_file(data: bytes) -> list[Declaration]:
    """Parse a file, without reading the files that it names."""
    return parse_declarations(ini.decode(data, "file", "a"), "a", lambda path, title: path)


def check_file(declarations: list[Declaration]) -> None:
    """Check that the node gets only settings that it knows, and no empty one."""
    assert all(name in SETTINGS[it.kind] and text for it in declarations for name, text in it.settings.items())


def parse_setting(data: bytes) -> tuple[DeclaredBucket, str, str]:
    """Give a bucket the setting `NAME=VALUE`."""
    name, _, text = data.decode(errors="replace").partition("=")
    name = name if name in BUCKET_SETTINGS else "lifecycle"
    declared = DeclaredBucket(_EMPTY, lambda key: "store", ["hook"])
    declared.set(name, text)
    return declared, name, text


def check_setting(parsed: tuple[DeclaredBucket, str, str]) -> None:
    """Check that it can be described, and that a second run changes nothing."""
    declared, name, text = parsed
    assert all(warnings(_EMPTY, declared.bucket, [name]))
    assert not declared.set(name, text)
