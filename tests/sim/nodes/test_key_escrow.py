"""A recovery kit recovers the master keys that were made after it: from the disks, a mirror or an export."""

import json

import gevent
import pytest

from devtools.harness.mirror import NAME
from devtools.sim.cluster import DAY_S, pass_time, until
from p2pfs import errors
from p2pfs.backup import recovery_kit
from p2pfs.buckets.master_keys import escrow, master_key_file, registry
from p2pfs.buckets.master_keys.escrow import recovery_key
from p2pfs.ledger.rows import value_of
from tests.sim.nodes.buckets import SSE, change, get, put, rows, with_bucket
from tests.sim.nodes.clusters import await_healthy, await_problem, reasons, restart, verdict
from tests.sim.nodes.data_dirs import recover
from tests.sim.nodes.mirrors import Site
from tests.sim.nodes.own_ca import own_ca

KMS = {"x-amz-server-side-encryption": "aws:kms", "x-amz-server-side-encryption-aws-kms-key-id": "named"}


def make_kit(machine):
    machine.cli("recovery-kit", kit := machine.folder / "kit")
    return kit


def secrets_of(machine):
    keys = master_key_file.load(machine.system.path / master_key_file.FILE).values()
    return [it for key in keys for it in (key.material, key.material.hex().encode())]


def files_in(*folders):
    return b"".join(it.read_bytes() for folder in folders for it in folder.rglob("*") if it.is_file())


def lose_system_disk(machine, *options):
    machine.crash()
    machine.system.wipe()
    said = machine.node_command("restore", f"--data={machine.system.path}", *options, *machine.bays).out
    machine.start()
    return said


@pytest.mark.parametrize("secret", ["cluster", "own", "ca"])
def test_a_kit_recovers_later_keys_from_the_disks(folder, secret):
    pass_time(400 * DAY_S)  # until a CA is valid
    options = {} if secret == "cluster" else {"cluster__secret": "", "node__listen": "127.0.0.1:4801"}
    (a,) = with_bucket(folder, [2], **options, **(own_ca(folder / "ca") if secret == "ca" else {}))
    kit = make_kit(a)
    put(a, "first", b"first", SSE)
    assert verdict(a) == "healthy" and "kit" not in a.cli("doctor", code=None).out
    a.cli("s3", "kms", "new", "named")
    a.cli("s3", "kms", "rotate", "named")
    put(a, "second", b"second", KMS)
    secrets = secrets_of(a) + a.call(a.subjects.master_keys.recovery.secrets)
    on_disks = files_in(*a.bays)
    assert len(secrets) == 7 and not any(it in on_disks for it in secrets)

    said = lose_system_disk(a, f"--kit={kit}")
    assert "master key" not in said and (get(a, "first"), get(a, "second")) == (b"first", b"second")
    recover(folder / "log", f"--master-keys={kit}", "s3://bkt", folder / "out", *a.bays)
    assert (folder / "out" / "second").read_bytes() == b"second"


def test_the_disks_alone_open_nothing_and_a_kit_that_turns_up_does(folder):
    (a,) = with_bucket(folder, [2], cluster__secret="", node__listen="127.0.0.1:4801")
    kit = make_kit(a)
    put(a, "key", headers=SSE)
    assert "Not recovered: the master keys default version 1" in lose_system_disk(a)
    await_problem(a, "no reachable member has the master key")
    assert a.s3("GET", "/bkt/key").status == a.s3("PUT", "/bkt/new", b"", headers=SSE).status == 503
    assert "added  default version 1" not in a.cli("s3", "kms", "import", kit).out  # it was registered all along
    assert get(a, "key") == b"content"


@pytest.mark.parametrize("has_secret", [True, False])
def test_a_data_directory_with_blocks_does_not_open_keys_that_are_kept_elsewhere(folder, has_secret):
    (a,) = with_bucket(folder, [0], **{} if has_secret else {"cluster__secret": "", "node__listen": "127.0.0.1:4801"})
    if has_secret:  # as in a container
        (path := a.system.path / "secret").write_text(a.options.pop("cluster.secret"))
        path.chmod(0o600)
        a.options["cluster.secret_file"] = str(path)
    make_kit(a).unlink()
    (keys := folder / "keys").mkdir()
    a.options["s3.master_key_file"] = str(keys / "master-keys")
    restart(a)
    kit = make_kit(a)
    put(a, "key", headers=SSE)
    gevent.sleep(10)
    version = registry.Version.from_row(*rows(a, registry.VERSION_KIND))
    stolen = [it.read_bytes().strip() for it in a.system.path.glob("*secret*")]
    assert stolen and not version.opened(map(recovery_key, stolen))
    assert version.opened(recovery_kit.parse(kit.read_bytes()).recovery_keys())


@pytest.mark.parametrize("erased", [b"", bytes(64)])
def test_an_erased_recovery_secret_is_not_used(folder, erased):
    (a,) = with_bucket(folder, [2], cluster__secret="", node__listen="127.0.0.1:4801")
    make_kit(a)
    (a.system.path / "recovery-secret").write_bytes(erased)
    restart(a)
    put(a, "key", headers=SSE)
    assert not registry.Version.from_row(*rows(a, registry.VERSION_KIND)).opened([recovery_key(erased)])
    await_problem(a, "no recovery kit recovers")


def test_keys_of_an_older_version_are_put_in_escrow_at_the_start(folder):
    (a,) = with_bucket(folder, [2])
    kit = make_kit(a)
    put(a, "key", headers=SSE)
    (row,) = rows(a, registry.VERSION_KIND)
    older = {name: it for name, it in value_of(row).items() if name != "escrow"} | {"is_exported": False}
    change(a, (row.row_key, json.dumps(older)))
    restart(a)
    until(lambda: value_of(rows(a, registry.VERSION_KIND)[0]).get("escrow"), "it is in escrow")
    await_healthy(a)
    lose_system_disk(a, f"--kit={kit}")
    assert get(a, "key") == b"content"


def test_a_single_machine_is_degraded_while_no_kit_recovers_a_key(folder):
    (a,) = with_bucket(folder, [2])
    put(a, "key", headers=SSE)
    assert verdict(a) == "degraded" and "would lose all encrypted objects" in str(reasons(a))
    make_kit(a)
    assert verdict(a) == "healthy"


def test_a_kit_with_a_retired_secret_does_not_count(folder):
    (a,) = with_bucket(folder, [2])
    make_kit(a)
    put(a, "old", headers=SSE)
    a.cli("s3", "key", "rm", rows(a, "key")[0].row_key.key)
    (a.system.path / "cluster").unlink()
    a.options["cluster.secret"] = "another" * 6
    restart(a)
    await_healthy(a)  # the old kit still opens the old key
    a.cli("s3", "kms", "rotate", "--wait", "default")
    await_problem(a, "no recovery kit recovers the master key default version 2")
    a.options.pop("cluster.secret")
    a.crash()
    a.system.wipe()
    said = a.node_command("restore", f"--data={a.system.path}", f"--kit={a.folder}/kit", *a.bays).out
    assert "the master keys default version 2, since the kit is outdated" in said


def test_an_erased_key_leaves_the_escrow(folder):
    (a,) = with_bucket(folder, [0])
    for words in ("new named", "rm named"):
        a.cli("s3", "kms", *words.split())
    until(lambda: not a.ask("list_master_keys").versions, "it is erased", 3 * DAY_S)
    gevent.sleep(10)
    assert [value_of(it)["escrow"] for it in rows(a, registry.VERSION_KIND)] == [[]]


@pytest.mark.parametrize("scope", [(), ("s3://bkt/k",)])
def test_an_export_and_an_earlier_kit(folder, scope):
    (a,), (b,) = with_bucket(folder / "a", [0]), [Site(folder, "other").node]
    kit = make_kit(a)
    put(a, "key", headers=SSE)
    assert "warning" not in a.cli("s3", "export", folder / "export").err
    assert not any(it in files_in(folder / "export") for it in secrets_of(a))
    refused = b.cli("s3", "import", folder / "export", *scope, code=1)
    assert "kms import FILE` with a kit" in refused.out + refused.err
    assert "added  default version 1" in b.cli("s3", "kms", "import", kit).out
    b.cli("s3", "import", folder / "export", "s3://bkt")
    assert b.cli("cat", "s3://bkt/key").out == "content"


# --- mirrors -----------------------------------------------------------------------------------------

def mirrored(folder, has_kit):
    source, mirror = Site(folder, "source"), Site(folder, "mirror")
    kit = make_kit(source.node) if has_kit else None
    source.do("PUT", "/docs")
    source.s3("GET", "/")
    assert source._s3("PUT", "/docs/key", b"content", headers=SSE).status == 200
    mirror.follow(source, only=["s3://docs"])
    mirror.sync()
    return source, mirror, kit


def promote_with_secret(mirror, source):
    (path := mirror.node.folder / "secret").write_text(source.node.options["cluster.secret"])
    path.chmod(0o600)
    mirror.node.cli("mirror", "promote", "--skip-sync", f"--secret-file={path}", NAME)


def test_a_mirror_is_degraded_until_its_source_has_a_kit(folder):
    source, mirror, _ = mirrored(folder, has_kit=False)
    assert verdict(mirror.node) == "degraded" and "could not give back" in str(reasons(mirror.node))
    make_kit(source.node)
    mirror.sync()
    await_healthy(mirror.node)


@pytest.mark.parametrize("given", ["kit", "secret"])
def test_a_promotion_opens_keys_that_are_later_than_the_kit(folder, given):
    source, mirror, kit = mirrored(folder, has_kit=True)
    await_healthy(mirror.node)
    assert not any(it in files_in(mirror.node.system.path) for it in secrets_of(source.node))
    source.node.crash()
    with pytest.raises(errors.Refused, match="keys are missing"):
        mirror.client.promote_mirror(NAME, sync=False)
    if given == "kit":
        mirror.node.cli("s3", "kms", "import", kit)
        mirror.node.cli("mirror", "promote", "--skip-sync", NAME)
    else:
        promote_with_secret(mirror, source)
    assert mirror.do("GET", "/docs/key") == b"content"
    await_healthy(mirror.node)


def test_a_source_cannot_take_an_escrow_back(folder):
    source, mirror, _ = mirrored(folder, has_kit=False)
    (row,) = rows(source.node, registry.VERSION_KIND)
    junk = [f"{'A' * 52}{letter}A==" for letter in "BCDEFGHI"]
    change(source.node, (row.row_key, json.dumps(value_of(row) | {"escrow": junk, "is_exported": True})))
    mirror.sync()
    promote_with_secret(mirror, source)
    assert mirror.do("GET", "/docs/key") == b"content"


def test_missing_keys_follow_from_the_objects(folder):
    _, mirror, kit = mirrored(folder, has_kit=True)
    mirror.client.promote_mirror(NAME, force=True)
    assert verdict(mirror.node) == "at-risk"
    mirror.node.cli("mirror", "rm", "--force", NAME)
    restart(mirror.node)
    await_problem(mirror.node, "encrypted objects in the bucket docs cannot be read")
    mirror.node.cli("s3", "kms", "import", kit)
    assert mirror.do("GET", "/docs/key") == b"content"
    await_healthy(mirror.node)


def test_deleting_the_objects_gives_their_key_up(folder):
    _, mirror, _ = mirrored(folder, has_kit=True)
    mirror.client.promote_mirror(NAME, force=True)
    mirror.node.cli("mirror", "rm", "--force", NAME)
    mirror.do("DELETE", "/docs/key")
    await_healthy(mirror.node)


def test_a_mirror_of_a_mirror(folder):
    _, middle, kit = mirrored(folder, has_kit=True)
    last = Site(folder, "last")
    last.follow(middle, only=["s3://docs"])
    last.sync()
    assert "master key" not in str(reasons(last.node))
    last.node.cli("s3", "kms", "import", kit)
    last.node.cli("mirror", "promote", NAME)
    assert last.do("GET", "/docs/key") == b"content"


def test_a_mirror_gets_the_escrow_under_a_later_secret(folder):
    source, mirror, _ = mirrored(folder, has_kit=True)
    (row,) = rows(source.node, registry.VERSION_KIND)
    material = secrets_of(source.node)[0]
    later = escrow.wraps(material, [recovery_key(secret := b"later" * 8)])
    change(source.node, (row.row_key, json.dumps(value_of(row) | {"escrow": [*value_of(row)["escrow"], *later]})))
    mirror.sync()
    assert registry.Version.from_row(*rows(mirror.node, registry.FOREIGN_KIND)).opened([recovery_key(secret)])


def test_a_key_that_only_the_history_of_a_mirror_needs(folder):
    source, mirror, _ = mirrored(folder, has_kit=False)
    source.do("DELETE", "/docs/key")
    mirror.sync()
    mirror.node.cli("mirror", "ack", NAME)
    assert "could not give back" in str(reasons(mirror.node))
    make_kit(source.node)
    mirror.sync()
    await_healthy(mirror.node)


def test_the_kit_of_a_restore_still_counts(folder):
    (a,) = with_bucket(folder, [2])
    lose_system_disk(a, f"--kit={make_kit(a)}")
    a.node_command("accept", "--yes", f"--node={a.control}")
    put(a, "key", headers=SSE)
    await_healthy(a)


def test_a_cluster_secret_that_was_the_nodes_own_is_on_the_disks(folder):
    (a,) = with_bucket(folder, [2], cluster__secret="", node__listen="127.0.0.1:4801")
    a.options["cluster.secret"] = secret = (a.system.path / "own-secret").read_text().strip()
    restart(a)
    kit = make_kit(a)
    put(a, "key", headers=SSE)
    version = registry.Version.from_row(*rows(a, registry.VERSION_KIND))
    assert secret.encode() in files_in(*a.bays) and not version.opened([recovery_key(secret.encode())])
    assert version.opened(recovery_kit.parse(kit.read_bytes()).recovery_keys())
