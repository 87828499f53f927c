"""Tests that concurrent membership changes are written to the members file one at a time."""

import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import green
from p2pfs.cluster import membership_saver
from p2pfs.node import node as node_module


def test_concurrent_changes_are_saved_serially(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows, saved = ["me"], [[""]]
    writing = threading.Lock()

    def save(folder: Path, members: list[Any]) -> None:
        assert writing.acquire(blocking=False), "two writers at a time"
        time.sleep(0.02)
        saved.append([it.name for it in members])
        writing.release()

    monkeypatch.setattr(membership_saver, "save_members", save)
    monkeypatch.setattr(node_module.Node, "_update_server_members", lambda node: None)
    pool = green.NativePool("disk", 4)
    node = node_module.Node(cast(Any, SimpleNamespace(node=SimpleNamespace(data_dir=tmp_path))))
    membership = SimpleNamespace(
        snapshot=lambda: [SimpleNamespace(name=it, state="alive") for it in rows], me=SimpleNamespace(fault=""),
        revoked=(),
    )
    cluster: Any = SimpleNamespace(
        has_lost_members=False, disk_counts={}, dead_members=list, membership=membership, changes=green.Signal(),
        members=lambda: rows, out_after=lambda member: 600.0,
    )
    node._saver = membership_saver.MembershipSaver(tmp_path, cast(Any, pool), cluster)
    failures: list[BaseException] = []
    group = green.Group("test", lambda name, error: failures.append(error))

    def add_member(name: str) -> None:
        rows.append(name)
        node._on_members_changed([cast(Any, SimpleNamespace(old="", new="dead"))])
        assert name in saved[-1]

    for name in "abcde":
        group.spawn(name, add_member, name)
    assert group.join(30)
    assert failures == []
    assert saved[-1] == list("abcde")
    pool.close()
