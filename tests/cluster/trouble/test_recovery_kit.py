"""A machine made by `p2pfs-node s3` comes back from its disks with one command, with a recovery kit or without."""

import contextlib
import datetime
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from devtools.harness.cluster import NODE, Cluster, Node, clean_environment, free_port, run, short_path, wait_until
from p2pfs import errors
from p2pfs.backup.recovery_kit import Kit
from p2pfs.config import ALL_OPTIONS, load, new_secret
from p2pfs.disks.datadir import write_atomically
from p2pfs.net import certificates
from tests.cluster.trouble.kit_machine import Machine
from tests.cluster.trouble.lost_data_dir import WAIT_S, add_disks, command, lose_data_dir, pins, store
from tests.sockets import issue_tls_files


def start_command(done: subprocess.CompletedProcess[str]) -> list[str]:
    assert done.returncode == 0, done.stderr
    return shlex.split(done.stdout.split("Start it:\n")[1].splitlines()[0])[1:]


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    return Machine(short_path(tmp_path))


def test_kit_brings_back_everything(machine: Machine) -> None:
    kit = str(machine.folder / "kit")
    with machine.running(machine.first_start):
        assert "recovery-kit" in (machine.folder / "log").read_text()
        before = machine.cli("doctor")
        assert "- " in next(line for line in before.stdout.splitlines() if "no recovery kit" in line)[:2]
        assert machine.cli("recovery-kit", kit).returncode == 0 and Path(kit).stat().st_mode & 0o077 == 0
        wait_until(lambda: "recovery kit" not in machine.cli("doctor").stdout, WAIT_S, "the remark goes")
        machine.fill()
        assert "recovery kit" not in machine.cli("doctor").stdout, "it recovers the new master key"
        assert machine.cli("recovery-kit", "--passphrase", kit, P2PFS_PASSPHRASE="right").returncode == 0
        assert (machine.data / "secret").read_text().strip() not in Path(kit).read_text()
        assert "never exported" not in machine.cli("doctor").stdout
    shutil.rmtree(machine.data)
    machine.data = machine.folder / "elsewhere"

    wrong = machine.restore(f"--kit={kit}", *machine.disks, P2PFS_PASSPHRASE="wrong")
    assert wrong.returncode == errors.Corrupt.exit_code and not machine.data.exists()
    done = machine.restore(f"--kit={kit}", machine.disks[1], P2PFS_PASSPHRASE="right")  # it finds the other disk
    assert "Not recovered" not in done.stdout and "Buckets open at once" in done.stdout
    key = dict(machine.printed)
    with machine.running(start_command(done)):
        assert machine.printed == key and machine.cli("cat", "pin").stdout == "pin"
        assert (machine.read("plain"), machine.read("sealed")) == (b"plain", b"sealed")
        machine.s3().put_object(Bucket="bucket", Key="new", Body=b"new", ServerSideEncryption="AES256")
        assert machine.cli("disk", "ls").stdout.count("ok") == 2


def test_on_a_terminal_it_asks_for_the_kit(machine: Machine) -> None:
    kit = str(machine.folder / "kit")
    with machine.running(machine.first_start):
        assert machine.cli("recovery-kit", kit).returncode == 0
        machine.fill()
    shutil.rmtree(machine.data)
    keyboard, terminal = os.openpty()
    os.write(keyboard, f"{kit}\n".encode())
    argv = [sys.executable, NODE, "restore", f"--data={machine.data}", *machine.disks]
    subprocess.run(argv, stdin=terminal, stdout=terminal, env=clean_environment(), timeout=WAIT_S, check=True)
    os.close(terminal)
    said = b""
    with contextlib.suppress(OSError), open(keyboard, "rb", buffering=0) as screen:  # it ends with EIO
        while text := screen.read(4096):
            said += text
    assert b"Restored" in said and b"Not recovered" not in said


def test_a_machine_with_another_address_must_name_it(machine: Machine) -> None:
    old = "203.0.113.77"  # reserved for documentation; restore only tries to bind it
    settings = {"node.listen": f"{old}:4801", "s3.listen": f"{old}:4881", "gateway.listen": "127.0.0.2:4880"}
    write_atomically(kit := machine.folder / "kit", Kit("", settings, [new_secret()], "", {}, []).encode())
    assert "--host=ADDR" in machine.restore(f"--kit={kit}", "--yes").stderr
    assert "does not have" in machine.restore(f"--kit={kit}", "--host=203.0.113.78").stderr
    assert not machine.data.exists()
    assert machine.restore(f"--kit={kit}", "--host=127.0.0.3").returncode == 0
    config = load(machine.data / "node.ini", environ={})
    assert (config.node.listen, config.s3.listen) == ("127.0.0.3:4801", "127.0.0.3:4881")
    assert config.gateway.listen == "127.0.0.2:4880"


def test_a_container_is_restored_with_its_variables(machine: Machine) -> None:
    kit, start = str(machine.folder / "kit"), machine.first_start[:2]
    (secret := machine.folder / "secret-key").write_text("a-secret-in-a-file")
    options = (it.removeprefix("-o").split("=", 1) for it in machine.first_start[2:])
    variables = {ALL_OPTIONS[name].variable: value for name, value in options} | {
        "P2PFS_SAVE_VARIABLES": "no", "P2PFS_S3_ACCESS_KEY": "admin", "P2PFS_S3_SECRET_KEY_FILE": str(secret),
        "P2PFS_S3_BUCKETS": "photos", "P2PFS_S3_MASTER_KEY_FILE": str(machine.folder / "master-keys"),
    }
    machine.printed["SECRET_ACCESS_KEY"] = secret.read_text()
    with machine.running(start, **variables):
        machine.fill()
        assert machine.cli("recovery-kit", kit).returncode == 0
    shutil.rmtree(machine.data)

    def node(*argv: str) -> subprocess.CompletedProcess[str]:
        return run(NODE, *argv, env=clean_environment() | variables, timeout=WAIT_S)

    advised = shlex.split(re.findall("`p2pfs-node (restore --data.*?)`", node(*start).stderr)[0])
    assert start_command(node(*advised, f"--kit={kit}")) == start
    config = str(machine.data / "node.ini")
    assert node("-c", config, "--check-config").returncode == node("-c", config, "--print-config").returncode == 0
    assert "works only with `p2pfs-node s3`" in node("-c", config).stderr
    with machine.running(start, **variables):
        assert (machine.read("plain"), machine.read("sealed")) == (b"plain", b"sealed")


def test_without_a_kit_it_says_what_is_lost_and_takes_the_kit_later(machine: Machine) -> None:
    kit = str(machine.folder / "kit")
    with machine.running(machine.first_start):
        machine.fill()
        assert machine.cli("recovery-kit", kit).returncode == 0
    shutil.rmtree(machine.data)
    old_key, old_client = dict(machine.printed), machine.s3()

    done = machine.restore(*machine.disks)
    assert f"the access keys {old_key['ACCESS_KEY_ID']}" in done.stdout and "the master keys" in done.stdout
    with machine.running(start_command(done)):
        assert machine.printed["ENDPOINT_URL"] == old_key["ENDPOINT_URL"] and machine.printed != old_key
        assert machine.read("plain") == b"plain" and machine.cli("cat", "pin").stdout == "pin"
        with pytest.raises(ClientError):
            machine.read("sealed")
        saved = Path(kit).read_bytes()
        assert machine.cli("recovery-kit", kit).returncode == errors.Refused.exit_code
        assert Path(kit).read_bytes() == saved
    assert machine.restore(*machine.disks).returncode == errors.Refused.exit_code

    done = machine.restore(f"--kit={kit}", *machine.disks)
    assert "accepts 2 cluster secrets" in done.stdout and "number 2 retired" in done.stdout
    assert (machine.data / "secret").read_text().split()[1] in Path(kit).read_text()
    new_client = machine.s3()
    with machine.running(start_command(done)):
        for client in (old_client, new_client):
            assert client.get_object(Bucket="bucket", Key="sealed")["Body"].read() == b"sealed"


def test_outdated_directory_gets_a_newer_master_key_from_escrow(machine: Machine) -> None:
    backup = machine.folder / "backup"
    with machine.running(machine.first_start):
        pass
    shutil.copytree(machine.data, backup)
    with machine.running(machine.first_start):
        machine.fill()
    shutil.rmtree(machine.data)
    backup.rename(machine.data)
    assert "Not recovered" not in machine.restore(*machine.disks).stdout
    with machine.running(machine.first_start):
        assert machine.read("sealed") == b"sealed"


@pytest.mark.parametrize("has_kit", [True, False])
def test_files_that_the_options_name(machine: Machine, has_kit: bool) -> None:
    etc, kit, port = machine.folder / "etc", str(machine.folder / "kit"), free_port()
    etc.mkdir()
    key = certificates.new_key()
    authority, now = certificates.derive_authority("any secret"), datetime.datetime.now(datetime.UTC)
    files = {"key": key, "cert": certificates.issue(authority, certificates.load_key(key), "id", now), "token": b"word"}
    for name, data in files.items():
        write_atomically(etc / name, data)
    options = [
        f"gateway.tls_cert={etc}/cert", f"gateway.tls_key={etc}/key", f"s3.master_key_file={etc}/master-keys",
        f"s3.webhooks=hook http://127.0.0.1:{free_port()}/private token_file={etc}/token",
        f"gateway.listen=127.0.0.2:{port}",
    ]
    with machine.running([*machine.first_start, *(f"-o{it}" for it in options)]):
        assert machine.cli("s3", "kms", "new", "key").returncode == machine.cli("recovery-kit", kit).returncode == 0
    on_disks = b"".join(it.read_bytes() for disk in machine.disks for it in Path(disk).glob("metadata/*"))
    assert b"/private" not in on_disks and (machine.data / "secret").read_bytes().strip() not in on_disks
    for folder in (etc, machine.data):
        shutil.rmtree(folder)

    done = machine.restore(*[f"--kit={kit}"] * has_kit, *machine.disks)
    with machine.running(start_command(done)):
        config = load(machine.data / "node.ini", environ={})
    if has_kit:
        assert config.gateway.tls_key and config.gateway.tls_key.read_bytes() == key
        assert config.webhook_tokens[0][1].reveal() == "word" and "Not recovered" not in done.stdout
    else:
        assert config.gateway.listen == f"127.0.0.1:{port}" and "the certificate for HTTPS" in done.stdout


def use_own_ca(node: Node, folder: Path) -> None:
    files = issue_tls_files(folder)
    Path(files.key).chmod(0o600)
    node.options |= dict(zip(("cluster.tls_ca", "cluster.tls_cert", "cluster.tls_key"), files.files, strict=True))
    node.options["cluster.secret"] = ""


def test_node_with_an_own_ca(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, cluster__replicas="2")
    node, kit = cluster[0], f"{tmp_path}/kit"
    disks = [*map(str, add_disks(node, 2))]
    use_own_ca(node, tmp_path / "pki")

    def restore(folder: Path, *argv: str) -> subprocess.CompletedProcess[str]:
        return run(NODE, "restore", f"--data={folder}", *argv, *disks, env=clean_environment())

    with cluster:
        store(node, "old")
        node.cli("recovery-kit", kit)
        assert node.stop() == 0
        lose_data_dir(node)
        shutil.rmtree(tmp_path / "pki")
        use_own_ca(node, tmp_path / "pki")  # the reinstalled machine has a new certificate at the same path
        node.options["storage.disks"] = ""
        store(node.start(), "new")
        assert node.stop() == 0
        for argv in ([], [f"--kit={kit}"]):
            assert "into another directory" in restore(node.data_dir, *argv).stderr
        node.data_dir = tmp_path / "restored"
        assert "give --kit" in restore(node.data_dir).stderr
        new_files = [f"-o{name}={text}" for name, text in node.options.items() if name.startswith("cluster.tls_")]
        assert "is no certificate of the node" in restore(node.data_dir, *new_files).stderr
        start_command(restore(node.data_dir, f"--kit={kit}"))
        node.config, node.control, node.options = node.data_dir / "node.ini", node.data_dir / "control.sock", {}
        assert pins(node.start()) == {"old"}


def test_member_refuses_a_kit_whose_secret_was_retired(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2, cluster__replicas="2")
    node, kit = cluster[1], f"{tmp_path}/kit"
    argv = ["restore", f"--data={node.data_dir}", f"--kit={kit}", *map(str, add_disks(node, 2))]
    with cluster:
        node.cli("recovery-kit", kit)
        assert node.stop() == 0
        (node.data_dir / "cluster").unlink()
        node.options["cluster.secret"] = secret = new_secret()
        assert node.start().stop() == 0
        lose_data_dir(node)
        refused = run(NODE, *argv, env=clean_environment())
        assert refused.returncode == errors.Refused.exit_code and "needs its secret" in refused.stderr
        assert "the kit is outdated" in refused.stderr
        write_atomically(node.data_dir / "secret", f"{secret}\n".encode())
        start_command(run(NODE, *argv, env=clean_environment()))
        assert (node.data_dir / "secret").read_text().split() == [secret]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("is_renumbered", [False, True])
def test_root_restores_for_the_nodes_user(machine: Machine, is_renumbered: bool) -> None:
    with machine.running(machine.first_start):
        secret = (machine.data / "secret").read_bytes()
    with tempfile.TemporaryDirectory() as name:  # other users cannot enter pytest's
        Path(name).chmod(0o755)
        disks = [shutil.move(it, name) for it in machine.disks]
        subprocess.run(["chown", "-R", "54321:54321", *disks], check=True)
        machine.data = Path(name, "data")
        machine.data.mkdir()
        write_atomically(machine.data / "secret", secret)
        if is_renumbered:  # a new installation has given its user another number
            os.chown(machine.data, 54322, 54322)
        (others := Path(disks[0], "another user's")).touch()
        (outside := machine.folder / "outside").touch()
        (link := Path(disks[0], "link")).symlink_to(outside)
        for path in (link, outside):
            os.lchown(path, 54321, 54321)
        done, uid = machine.restore(*["--yes"] * is_renumbered, *disks), 54321 + is_renumbered
        assert done.returncode == 0 and f"as the user {uid}" in done.stdout, done.stderr
        assert {it.lstat().st_uid for it in Path(name).rglob("*") if it != others} == {uid}
        assert (others.stat().st_uid, outside.stat().st_uid) == (0, 54321)


def test_damaged_identity_comes_back_from_a_disk(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "a b", 1, cluster__replicas="2")
    node = cluster[0]
    node.folder.mkdir(exist_ok=True)
    add_disks(node, 2)
    with cluster:
        store(node, "old")
        assert node.stop() == 0
        (node.data_dir / "identity.pem").write_bytes(b"damaged")
        refused = command(node).stderr
        assert "remove it" not in refused
        subprocess.run(shlex.split(re.findall("`(cp [^`]+)`", refused)[0]), check=True)
        assert pins(node.start()) == {"old"}


def test_kit_replaces_only_what_it_contains(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2) as cluster:
        kit, passphrase = tmp_path / "kit", tmp_path / "passphrase"
        passphrase.touch(0o600)
        passphrase.write_text("words\n")

        def is_refused() -> bool:
            before = kit.read_bytes()
            code = cluster[0].cli("recovery-kit", str(kit), check=False).returncode
            return code == errors.Refused.exit_code and kit.read_bytes() == before

        kit.write_text("notes")
        assert is_refused()
        kit.unlink()
        cluster[1].cli("recovery-kit", str(kit))
        assert is_refused()
        kit.unlink()
        for _ in range(2):
            cluster[0].cli(f"--passphrase-file={passphrase}", "recovery-kit", str(kit))
        assert is_refused()


def test_node_without_disks_gets_its_configuration_back(machine: Machine) -> None:
    kit = str(machine.folder / "kit")
    with machine.running([it for it in machine.first_start if "storage.disks" not in it]):
        machine.fill()
        assert machine.cli("recovery-kit", kit).returncode == 0
    saved = {name: (machine.data / name).read_bytes() for name in ("secret", "master-keys")}
    shutil.rmtree(machine.data)
    with machine.running(start_command(machine.restore(f"--kit={kit}"))):
        assert saved == {name: (machine.data / name).read_bytes() for name in saved}


@pytest.mark.slow
def test_member_needs_the_secret_and_takes_it_from_any_kit(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2, cluster__replicas="2")
    node = cluster[1]
    argv = ["restore", f"--data={node.data_dir}", *map(str, add_disks(node, 2))]
    with cluster:
        store(node, "early")
        cluster[0].cli("recovery-kit", str(tmp_path / "kit"))
        assert node.stop() == 0
        lose_data_dir(node)
        refused = run(NODE, *argv, env=clean_environment())
        assert refused.returncode == errors.Refused.exit_code and "needs its secret" in refused.stderr
        assert run(NODE, *argv, f"--kit={tmp_path / 'kit'}", env=clean_environment()).returncode == 0
        node.config, node.options = node.data_dir / "node.ini", {}
        node.start()
        wait_until(lambda: node.status()["verdict"] == "healthy", WAIT_S, "healthy without help")
        assert pins(node) == {"early"} and len(node.states()) == 2
