"""Tests that `get` of a directory delivers what the running nodes have."""

import os
from pathlib import Path

import pytest

from devtools.demo import is_same_tree
from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import Cluster, wait_until
from p2pfs import Client, errors
from p2pfs.disks.layout import block_name
from tests.cluster.files.local_files import files, inside, make


@pytest.mark.trouble
def test_get_goes_on_with_the_other_files_and_later_completes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    tree, out = tmp_path / "tree", tmp_path / "out"
    make(make(tree, "a", "lost/inner", "sub/lost", "sub/z"), "large", text="0123456789" * 300_000)
    with Cluster(tmp_path, 2, cluster__replicas="2", cluster__write_quorum="2") as cluster:
        up, down = cluster
        with Client(up.control) as client:
            client.store(tree)
            lost = [client.stat("tree/lost").cid, client.stat("tree/sub/lost").cid]
            link = client.store(tree, encrypt=True).link or ""
            lost += [client.stat(inside(link, "sub/lost")).cid]
            lost.append([*client.explain("tree/large")][-1].cid)
            up.stop()
            down.kill()
            for copy in block_copies(up.data_dir):
                if copy.name in (block_name(it.multihash) for it in lost):
                    copy.unlink()
            up.start()
            make(out, "updated/extra", "updated/lost/inner")
            with pytest.raises(errors.Unavailable, match="got everything but 'large'; 'lost'; 'sub/lost': "):
                client.get("tree", out / "updated", update=True, delete=True)
            assert {it for it in files(out / "updated") if it[0] != "."} == {"a", "sub/z", "extra", "lost/inner"}
            result = up.cli("get", "tree", str(out / "new"), check=False)
            assert (result.returncode, "'sub/lost'" in result.stderr) == (11, True), result.stderr
            assert files(out / "new") == {"a", "sub/z"}
            with pytest.raises(errors.Unavailable, match="got everything but 'sub/lost': "):
                client.get(link, out / "secret")
            assert files(out / "secret") == files(tree) - {"sub/lost"}
            (out / "new/a").write_text("edited meanwhile")
            down.start()
            wait_until(lambda: len(up.sees_alive()) == 2, 30, "both members")
            assert client.get("tree", out / "new") == out / "new"
            assert (files(out / "new"), (out / "new/a").read_text()) == (files(tree), "edited meanwhile")
            assert is_same_tree(tree, client.get(link, out / "secret"))
            client.get("tree", out / "updated", update=True, delete=True)
            assert is_same_tree(tree, out / "updated")
            assert sorted(os.listdir(out)) == ["new", "secret", "updated"]
