"""Tests `grant ls` and `grant revoke`."""

import datetime
import json
import secrets
import time
from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client, errors
from p2pfs.net import certificates
from tests.released.mixed import MixedCluster, use

VERSION_0_10 = "a940b201"


def grant(node: Node, name: str, folder: Path, *rights: str) -> str:
    (granted,) = node.json("grant", *(rights or ["--role=read"]), "--expires=1h", f"--output={folder}", name)
    return str(granted["id"])


def states(node: Node, name: str) -> dict[str, str]:
    with Client(node.control) as client:
        return {known.id: known.state for known in client.grants() if known.name == name}


def has_access(node: Node, folder: Path) -> bool:
    with Client(node.address, tls_dir=folder, failover=False) as client:
        try:
            list(client.pins())
        except errors.IdentityRefused:
            return False
    return True


def sign_elsewhere(secret: str, name: str, folder: Path) -> None:
    """Replace the key and certificate in a folder by ones that no node has signed."""
    pem, now = certificates.new_key(), datetime.datetime.now(datetime.UTC)
    authority, key = certificates.derive_authority(secret), certificates.load_key(pem).public_key()
    (folder / "key.pem").write_bytes(pem)
    (folder / "cert.pem").write_bytes(
        certificates.issue_client(authority, key, name, "store", now, now + datetime.timedelta(hours=1))
    )


def test_every_node_lists_a_grant_and_revokes_it_by_name(cluster: Cluster, tmp_path: Path) -> None:
    first = grant(cluster[0], "alice", tmp_path / "first", "--write=nlp", "--read=data")
    second = grant(cluster[1], "alice", tmp_path / "second", "--role=store")
    grant(cluster[1], "alice2", tmp_path / "other")
    assert has_access(cluster[2], tmp_path / "first")

    rows = {row["id"]: row for row in cluster[2].json("grant", "ls") if row["name"] == "alice"}
    assert rows[first] == {
        "id": first, "name": "alice", "role": "limited", "read": ["data/"], "write": ["nlp/"], "state": "valid",
        "expires": pytest.approx(time.time() + 3600, abs=120), "granted": pytest.approx(time.time(), abs=120),
    }
    assert rows[second]["role"] == "store"
    assert f"{first}  read data/ and write nlp/" in cluster[0].cli("grant", "ls").stdout

    assert cluster[2].cli("grant", "revoke", "--dry-run", "alice").stdout.count("would be revoked") == 2
    assert has_access(cluster[2], tmp_path / "first")
    assert {row["id"] for row in cluster[2].json("grant", "revoke", "alice")} == {first, second}
    assert states(cluster[0], "alice") == {first: "revoked", second: "revoked"}
    assert [has_access(cluster[0], tmp_path / name) for name in ("first", "second", "other")] == [False, False, True]

    third = grant(cluster[0], "alice", tmp_path / "third")
    assert has_access(cluster[1], tmp_path / "third")
    assert third in cluster[1].cli("forget", "--revoke", "alice").stdout
    assert not has_access(cluster[0], tmp_path / "third")


def test_only_an_administrator_lists_and_none_revokes_the_certificate_in_use(cluster: Cluster, tmp_path: Path) -> None:
    node = cluster[0]
    for number, rights in enumerate(("--role=store", "--write=*")):
        grant(node, "bob", tmp_path / f"bob{number}", rights)
        with Client(node.address, tls_dir=tmp_path / f"bob{number}") as bob, pytest.raises(errors.Forbidden):
            list(bob.grants())
    with Client(node.control) as local:
        local.grant("bob", tmp_path / "admin", role="admin", expires_s=7200)
    with Client(node.address, tls_dir=tmp_path / "admin", failover=False) as admin:
        with pytest.raises(errors.Refused, match="you are using"):
            admin.revoke_grants("bob")
        assert [known.state for known in admin.grants() if known.name == "bob"] == ["valid"] * 3


def test_a_name_never_revokes_a_member(cluster: Cluster, tmp_path: Path) -> None:
    node, member = cluster[0], cluster[1]
    with Client(node.control) as client:
        member_id = next(peer.id for peer in client.peers() if peer.name == member.name)
        for who in (member.name, member_id, ""):
            with pytest.raises(errors.NotFound):
                client.revoke_grants(who)
        with pytest.raises(errors.Refused, match="certificate of a node"):
            client.revoke_grants(member.data_dir / "tls")
        id = grant(node, member.name, tmp_path / "twin")
        assert [one.id for one in client.revoke_grants(member.name).revoked] == [id]
    assert member.name in node.sees_alive()


def test_a_client_may_be_called_like_a_subcommand(cluster: Cluster, tmp_path: Path) -> None:
    for name in ("ls", "revoke"):
        id = grant(cluster[0], name, tmp_path / name)
        assert [row["id"] for row in cluster[0].json("grant", "revoke", name)] == [id]


def test_an_unrecorded_certificate_is_listed_once_used_or_revoked_by_its_path(cluster: Cluster, tmp_path: Path) -> None:
    node, secret = cluster[0], cluster[0].options["cluster.secret"]
    for name, signer in (("used", secret), ("unused", secret), ("foreign", secrets.token_hex(32))):
        grant(node, "template", tmp_path / name)
        sign_elsewhere(signer, name, tmp_path / name)
    refusal = node.cli("grant", "revoke", "used", check=False)
    assert refusal.returncode == errors.NotFound.exit_code and "only once it has been used" in refusal.stderr

    assert has_access(cluster[1], tmp_path / "used")
    (row,) = [row for row in node.json("grant", "ls") if row["name"] == "used"]
    assert (row["role"], row["granted"], row["state"]) == ("store", None, "valid")
    node.cli("grant", "revoke", "used", str(tmp_path / "unused/cert.pem"))
    assert not has_access(cluster[2], tmp_path / "used") and not has_access(cluster[2], tmp_path / "unused")

    with Client(node.control) as client:
        for path, error in (("foreign", errors.Refused), ("used/key.pem", errors.UsageError), ("no", errors.NotFound)):
            with pytest.raises(error):
                client.revoke_grants(tmp_path / path)


def test_granting_needs_no_majority_and_the_record_outlives_its_node(tmp_path: Path) -> None:
    with Cluster(tmp_path / "nodes", 3) as nodes:
        first, *others = nodes
        first.cli("s3", "mb", "bucket")
        for node in others:
            node.kill()
        id = grant(first, "carol", tmp_path / "carol")
        first.kill()
        first.start()
        listing = first.cli("--json", "grant", "ls", check=False)
        assert json.loads(listing.stdout)["id"] == id
        assert listing.returncode == 10 and "no answer from node-b, node-c" in listing.stderr

        others[0].start()
        wait_until((others[0].data_dir / "grants.jsonl").exists, 30, "the record reaches a node that is back")
        first.kill()
        assert states(others[0], "carol") == {id: "valid"}


def test_a_grant_that_no_disk_takes_works_and_a_new_secret_voids_it(tmp_path: Path) -> None:
    with Cluster(tmp_path / "nodes", 1) as nodes:
        node = nodes[0]
        (obstacle := node.data_dir / "grants.jsonl").mkdir()
        granted = node.cli("grant", "--role=read", f"--output={tmp_path / 'dave'}", "dave")
        assert "keep its id" in granted.stderr and has_access(node, tmp_path / "dave")
        obstacle.rmdir()
        id = grant(node, "erin", tmp_path / "erin")
        node.stop()
        node.options["cluster.secret"] = secrets.token_hex(32)
        (node.data_dir / "cluster").unlink()
        node.start()
        assert states(node, "erin") == {id: "void"} and list(states(node, "dave").values()) == ["void"]


@pytest.mark.skipif(not is_in_history(VERSION_0_10), reason="git lacks release 0.10.0")
def test_beside_a_node_of_the_last_release(tmp_path: Path) -> None:
    nodes = MixedCluster(tmp_path / "nodes", 2, checkout(VERSION_0_10, tmp_path / "release"))
    new, old = nodes[0], nodes[1]
    use(new, None)
    with nodes:
        with Client(old.control) as client:
            unrecorded = client.grant("frank", tmp_path / "old", role="read", expires_s=600)
        recorded = grant(new, "frank", tmp_path / "new")
        assert not unrecorded.is_recorded and states(new, "frank") == {recorded: "valid"}
        assert has_access(new, tmp_path / "old") and has_access(old, tmp_path / "new")
        revoked = new.cli("grant", "revoke", "frank", check=False)
        assert revoked.returncode == 10 and f"not upgraded yet: {old.name}" in revoked.stderr
        assert not has_access(old, tmp_path / "old") and not has_access(old, tmp_path / "new")
        assert old.name in new.sees_alive() and "Traceback" not in old.log()
