"""Tests which modes a secret file may have. devtools/image_test does it with real mounts."""

import contextlib
import os
import stat
from types import SimpleNamespace

import pytest

from p2pfs import errors
from p2pfs.base import secret_permissions

USER, FS_GROUP = 1000, 2000


@pytest.mark.parametrize(("mode", "uid", "gid", "flags", "refusal"), [
    (0o600, USER, USER, 0, ""),
    (0o440, 0, FS_GROUP, os.ST_RDONLY, ""),
    (0o640, 0, USER, os.ST_RDONLY, ""),
    (0o440, 0, FS_GROUP, 0, ": chmod 600 key"),
    (0o644, 0, FS_GROUP, os.ST_RDONLY, "defaultMode 0440"),
    (0o460, 0, FS_GROUP, os.ST_RDONLY, "mode 0460"),
    (0o440, 0, 3000, os.ST_RDONLY, "fsGroup"),
    (0o440, USER, FS_GROUP, os.ST_RDONLY, "chmod 600 key"),
])
def test_modes(mode: int, uid: int, gid: int, flags: int, refusal: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(secret_permissions, "os", SimpleNamespace(**vars(os) | {
        "stat": lambda _: SimpleNamespace(st_mode=stat.S_IFREG | mode, st_uid=uid, st_gid=gid),
        "statvfs": lambda _: SimpleNamespace(f_flag=flags), "getegid": lambda: USER, "getgroups": lambda: [FS_GROUP],
    }))
    with pytest.raises(errors.ConfigError, match=refusal) if refusal else contextlib.nullcontext():
        secret_permissions.require_private("key", "a secret")
