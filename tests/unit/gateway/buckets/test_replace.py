"""A move loses nothing, whenever another client writes its source or its target."""

import contextlib
import itertools
from pathlib import Path

import pytest

from p2pfs import errors
from tests.unit.gateway.buckets.local_node import BUCKET, LocalNode


@pytest.mark.trouble
@pytest.mark.parametrize("versioning", ["", "Enabled", "Suspended"])
@pytest.mark.parametrize("contested", ["source", "target"])
def test_a_write_during_a_move_is_kept(tmp_path: Path, versioning: str, contested: str) -> None:
    with contextlib.closing(LocalNode(tmp_path, versioning=versioning)) as node:
        for steps in itertools.count():
            node.replace_rows()
            node.put("source", "old")
            old = node.backend.object(BUCKET, "source")
            node.rival, node.rival_after = lambda: node.put(contested, "rival"), steps
            with contextlib.suppress(errors.Refused):
                node.backend.replace(BUCKET, old, BUCKET, old.replace(key="target"))
            was_alone, node.rival = node.rival is not None, None
            found = {it.key: it.cid for it in node.backend.row_source("object", BUCKET)("", 10)}
            assert found == ({"target": "old"} if was_alone else {"source": "old", contested: "rival"})
            if was_alone:
                break
        assert steps > 2


@pytest.mark.parametrize(("key", "to_key"), [("source", "target"), ("target", "target"), ("source", "source")])
def test_an_older_null_version_is_not_destroyed(tmp_path: Path, key: str, to_key: str) -> None:
    with contextlib.closing(LocalNode(tmp_path)) as node:
        backend = node.backend
        node.put(key, "null")
        backend.update_bucket(backend.bucket(BUCKET), versioning="Enabled")
        backend.delete(BUCKET, key)
        node.put("source")
        backend.update_bucket(backend.bucket(BUCKET), versioning="Suspended")
        old = backend.object(BUCKET, "source")
        with pytest.raises(errors.Refused, match="would destroy an older version"):
            backend.replace(BUCKET, old, BUCKET, old.replace(key=to_key))
