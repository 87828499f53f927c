"""Builds a cluster of real nodes with `init`, `invite` and `join`, and checks which invitations are rejected."""

import json
import random
import re
import signal
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from p2pfs.net import certificates
from p2pfs.protocol.invitation import PREFIX, format_token, parse_token
from tests.sockets import issue_tls_files

OPTIONS = {"storage.reserve_free": "0"}


def new_node(folder: Path, name: str) -> Node:
    return Node(folder, name, dict(OPTIONS))


@pytest.fixture
def first(tmp_path: Path) -> Iterator[Node]:
    """The running first node of a cluster."""
    node = new_node(tmp_path, "a")
    node.options |= {"cluster.replicas": "2", "storage.chunker": "fixed-256KiB", "repair.audit_interval": "1s"}
    assert succeeded(node.make("init"))
    node.start()
    yield node
    node.kill()


def succeeded(done: subprocess.CompletedProcess[str]) -> str:
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def refused(done: subprocess.CompletedProcess[str]) -> str:
    assert (done.returncode, done.stdout) == (9, ""), done.stderr
    return done.stderr


def invite(node: Node, *args: str) -> str:
    return str(node.json("invite", *args)[0]["token"])


def altered(token: str) -> str:
    """Change one character in the middle of the token, like a typo."""
    return token[:60] + ("a" if token[60] != "a" else "b") + token[61:]


def test_join_and_doctor_know_that_the_inviter_serves_other_machines(tmp_path: Path) -> None:
    a, b, address = new_node(tmp_path, "a"), new_node(tmp_path, "b"), f"0.0.0.0:{free_port()}"
    a.options["s3.listen"] = address
    assert succeeded(a.make("init"))
    try:
        del b.options["s3.listen"]
        assert f"[s3] listen = {address}" in succeeded(b.make("join", invite(a.start())))
        b.options["s3.listen"] = f"127.0.0.1:{free_port()}"
        b.start()
        wait_until(lambda: "b: it serves S3 only" in a.cli("doctor", check=False).stdout, 60, "doctor notices")
    finally:
        a.kill()
        b.kill()


def test_a_cluster_from_nothing(tmp_path: Path) -> None:
    a, b, c = (new_node(tmp_path, name) for name in "abc")
    a.options |= {"cluster.replicas": "2", "storage.chunker": "fixed-256KiB"}
    file = tmp_path / "f.bin"
    file.write_bytes(random.randbytes(12 * 1024 * 1024))
    (token,) = re.findall(rf"^  ({PREFIX}\w+)$", succeeded(a.make("init")), re.MULTILINE)
    try:
        a.start()
        cid = a.json("store", "--replicas=1", str(file))[0]["cid"]
        # This is the token that init printed, before the node was running.
        assert f"p2pfs-node -c {b.folder}" in succeeded(b.make("join", token))
        b.start()
        wait_until(lambda: b.states() == {"a": "alive", "b": "alive"}, 60, "b is a member")
        assert succeeded(c.make("join", "-", input=a.cli("invite", "--once").stdout))
        c.start()
        wait_until(lambda: b.states() == dict.fromkeys("abc", "alive"), 60, "everybody knows c")
        b.cli("get", cid, "-o", str(tmp_path / "back.bin"))
        assert (tmp_path / "back.bin").read_bytes() == file.read_bytes()
        wait_until(lambda: c.json("status", check=False)[0]["blocks"] > 3, 60, "c gets its share of what was there")
        written = [(node.folder / f"{node.name}.conf").joinpath for node in (a, b, c)]
        assert len({conf("secret").read_text() for conf in written}) == 1
        assert {stat.S_IMODE(conf("secret").stat().st_mode) for conf in written} == {0o600}
        for conf in written:  # options that must be equal on all nodes
            assert "\nreplicas = 2\n" in conf("node.ini").read_text()
            assert "\nchunker = fixed-256KiB\n" in conf("node.ini").read_text()
        secret = written[0]("secret").read_text().strip()
        for node in (a, b, c):
            assert secret not in node.log()
            assert PREFIX not in node.log()
    finally:
        for node in (a, b, c):
            node.kill()


def test_invalid_invitations_are_rejected(first: Node, tmp_path: Path) -> None:
    joining = new_node(tmp_path, "b")
    once, reusable, withdrawn, expired = invite(first, "--once"), invite(first), invite(first), invite(first)
    assert succeeded(new_node(tmp_path, "c").make("join", once))
    assert "has already been used: by c at 127.0.0.1" in refused(joining.make("join", once))
    assert "copy it again" in refused(joining.make("join", altered(reusable)))
    longer = format_token(parse_token(reusable)._replace(expires=parse_token(reusable).expires + 86400))
    assert "does not know this invitation" in refused(joining.make("join", longer))
    old = format_token(parse_token(reusable)._replace(expires=1_700_000_000))
    assert "the invitation has expired" in refused(joining.make("join", old))

    # The node's own record decides: expire an invitation whose token still claims to be valid for an hour.
    def file_of(token: str) -> Path:
        id = certificates.derive_authority(token, certificates.INVITATION).id
        return first.data_dir / "invitations" / f"{id}.pem"

    head, _, rest = file_of(expired).read_text().partition("\n")
    file_of(expired).write_text(f"{json.dumps(json.loads(head) | {'expires': 1_700_000_000})}\n{rest}")
    file_of(withdrawn).unlink()
    reload(first)
    for token in (expired, withdrawn):
        assert "does not know this invitation" in refused(joining.make("join", token))
    # Both open and used invitations survive a restart.
    first.stop()
    first.start()
    assert "already been used" in refused(joining.make("join", once))
    assert not (tmp_path / "b.conf" / "secret").exists()
    assert not (tmp_path / "b.conf" / "node.ini").exists()
    assert succeeded(joining.make("join", reusable))
    assert succeeded(new_node(tmp_path, "d").make("join", reusable))


def reload(node: Node) -> None:
    before = node.log().count("configuration reloaded")
    node.signal(signal.SIGHUP)
    wait_until(lambda: node.log().count("configuration reloaded") > before, 60, "SIGHUP was heard")


def test_existing_files_are_kept_and_the_token_stays_unused(first: Node, tmp_path: Path) -> None:
    token = invite(first, "--once")
    again = new_node(tmp_path, "a")
    files = [tmp_path / "a.conf" / name for name in ("node.ini", "secret")]
    before = [file.read_bytes() for file in files]
    assert "already exists" in refused(again.make("init"))
    assert "already exists" in refused(again.make("join", token))
    files[0].rename(tmp_path / "elsewhere")
    assert "secret already exists: is this machine a member?" in refused(again.make("join", token))
    assert f"{first.data_dir} is in use" in refused(again.make("init"))
    files[1].rename(tmp_path / "elsewhere too")
    assert f"{first.data_dir} belongs to a cluster already" in refused(again.make("init"))
    assert f"{first.data_dir} belongs to a cluster already" in refused(again.make("join", token))
    for file, name, content in zip(files, ("elsewhere", "elsewhere too"), before, strict=True):
        (tmp_path / name).rename(file)
        assert file.read_bytes() == content
    assert succeeded(new_node(tmp_path, "b").make("join", token))


def test_options_are_checked_before_the_token_is_used(first: Node, tmp_path: Path) -> None:
    token = invite(first, "--once")
    for option, value in (("node.listen", "nowhere"), ("cluster.secret_file", "x"), ("node.nme", "b"),
                          ("cluster.secret", "s" * 40)):
        joining = new_node(tmp_path, "b")
        joining.options[option] = value
        done = joining.make("join", token)
        assert (done.returncode, done.stdout) == (2, "")
        assert "s" * 40 not in done.stderr
    assert succeeded(new_node(tmp_path, "b").make("join", token))


def test_a_machine_that_is_often_off_joins_as_part_time(first: Node, tmp_path: Path) -> None:
    joining = new_node(tmp_path, "b")
    assert succeeded(joining.make("join", "--part-time", invite(first)))
    assert "\nalways_on = no\n" in next(tmp_path.rglob("node.ini")).read_text()


def test_unreachable_inviter_exits_with_7(tmp_path: Path) -> None:
    token = format_token(parse_token(_any_token())._replace(address=f"127.0.0.1:{free_port()}"))
    done = new_node(tmp_path, "b").make("join", token)
    assert (done.returncode, done.stdout) == (7, ""), done.stderr


def _any_token() -> str:
    from p2pfs.protocol.invitation import InvitationToken

    return format_token(InvitationToken("127.0.0.1:1", "0" * 32, 4_000_000_000, bytes(16)))


def test_a_node_alone_becomes_the_first_of_a_cluster(tmp_path: Path) -> None:
    node = new_node(tmp_path, "a")
    file = tmp_path / "f"
    file.write_bytes(b"kept")
    try:
        node.start()
        cid = node.json("store", "--replicas=1", str(file))[0]["cid"]
        done = node.cli("invite", check=False)
        assert (done.returncode, done.stdout) == (9, "")
        assert "p2pfs-node init" in done.stderr
        node.stop()
        assert succeeded(node.make("init"))
        node.start()
        assert node.cli("cat", cid).stdout == "kept"
        assert invite(node)
    finally:
        node.kill()


def test_invite_is_refused_with_an_external_ca(tmp_path: Path) -> None:
    files = issue_tls_files(tmp_path / "pki")
    Path(files.key).chmod(0o600)
    options = dict(zip(("tls_ca", "tls_cert", "tls_key"), files.files, strict=True))
    with Cluster(tmp_path, 1) as cluster:
        node = cluster[0]
        node.stop()
        del node.options["cluster.secret"]
        node.options |= {f"cluster.{key}": path for key, path in options.items()}
        node.start()
        done = node.cli("invite", check=False)
        assert (done.returncode, done.stdout) == (9, "")
        assert "tls_ca" in done.stderr
        assert "issue a certificate" in done.stderr
