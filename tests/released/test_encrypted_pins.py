"""Pins that a client has encrypted, beside nodes and clients of 0.10.0."""

import subprocess
import sys
from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from p2pfs import Client, errors
from tests.released.mixed import MixedCluster, use

RELEASE = "a940b201"
pytestmark = pytest.mark.skipif(not is_in_history(RELEASE), reason=f"git has no commit {RELEASE}")


def test_old_and_new_read_what_the_other_has_encrypted(tmp_path: Path, key_file: Path) -> None:
    release, tree = checkout(RELEASE, tmp_path / "release"), tmp_path / "tree"
    tree.mkdir()
    (tree / "file").write_bytes(b"secret")
    cluster = MixedCluster(tmp_path, 2, release)
    new, old = cluster[0], cluster[1]
    use(new, None)

    def old_cli(*words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, release / "bin/p2pfs-cli", f"--node={new.control}", f"--key-file={key_file}", *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, cwd=tmp_path)

    with cluster, Client(old.control, key_file=key_file) as client:
        for kind in ("key-file", "convergent"):
            links = [
                str(client.store(path, name=f"{kind}-{path.name}", encrypt=kind).link) for path in (tree, tree / "file")
            ]
            assert b"".join(client.read(f"{kind}-tree/file")) == b"".join(client.read(f"{kind}-file")) == b"secret"
            with pytest.raises(errors.UsageError, match="append"):
                client.store([b"plain"], name=f"{kind}-file", append=True, encrypt=False)
            done = old_cli("get", links[0], kind)
            assert (done.stderr, (tmp_path / kind / "file").read_bytes()) == ("", b"secret")
            assert old_cli("cat", links[1]).stdout == "secret"
            for name in (f"{kind}-tree", f"{kind}-file"):
                assert old_cli("get", name, "ciphertext").returncode == errors.Encrypted.exit_code
        assert old_cli("ls").stdout.count("\n") == 4

        link = old_cli("store", "--name=former", "tree").stdout.split()[0]
        assert (client.get(link, tmp_path / "former") / "file").read_bytes() == b"secret"
        with pytest.raises(errors.Encrypted, match="only its link"):
            client.get("former", tmp_path / "ciphertext")
