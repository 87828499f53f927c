"""A machine made by `p2pfs-node s3` comes back from its disks with one command, with a recovery kit or without."""

from __future__ import annotations

import contextlib
import datetime
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from devtools.harness.cluster import CLI, NODE, Cluster, clean_environment, free_port, run, short_path, wait_until
from p2pfs import errors
from p2pfs.config import load
from p2pfs.net import certificates
from p2pfs.store.datadir import write_atomically
from tests.cluster.trouble.test_lost_data_dir import WAIT_S, add_disks, lose_data_dir, pins, store


class Machine:
    def __init__(self, folder: Path) -> None:
        self.folder, self.data = folder, folder / "data"
        self.disks = [str(folder / f"disk {number}") for number in range(2)]
        for disk in self.disks:
            Path(disk).mkdir()
        self.printed: dict[str, str] = {}
        self.first_start = ["s3", f"--data={self.data}", *(f"-o{it}" for it in (
            f"node.listen=127.0.0.1:{free_port()}", f"s3.listen=127.0.0.1:{free_port()}", "gateway.listen=",
            f"storage.disks={','.join(self.disks)}", "cluster.replicas=2", "storage.reserve_free=0",
        ))]

    @contextlib.contextmanager
    def running(self, argv: list[str]) -> Iterator[None]:
        output = self.folder / "output"
        with output.open("w") as out, (self.folder / "log").open("w") as log:
            process = subprocess.Popen([sys.executable, NODE, *argv], env=clean_environment(), stdout=out, stderr=log)
        try:
            wait_until(lambda: process.poll() is not None or "secret" in output.read_text().lower(), WAIT_S, "its key")
            assert process.poll() is None, (self.folder / "log").read_text()
            self.printed |= dict(re.findall(r"^AWS_(\w+)=(.*)$", output.read_text(), re.MULTILINE))
            yield
        finally:
            process.terminate()
            process.wait(WAIT_S)

    def s3(self) -> Any:
        return boto3.client(
            "s3", endpoint_url=self.printed["ENDPOINT_URL"], aws_access_key_id=self.printed["ACCESS_KEY_ID"],
            aws_secret_access_key=self.printed["SECRET_ACCESS_KEY"], region_name="us-east-1",
            config=Config(retries={"total_max_attempts": 1}),
        )

    def cli(self, *argv: str, **environment: str) -> subprocess.CompletedProcess[str]:
        return run(CLI, f"--node={self.data}/control.sock", *argv, env=clean_environment() | environment, input="pin")

    def restore(self, *argv: str, **environment: str) -> subprocess.CompletedProcess[str]:
        return run(NODE, "restore", f"--data={self.data}", *argv, env=clean_environment() | environment, timeout=WAIT_S)

    def fill(self) -> None:
        s3 = self.s3()
        s3.create_bucket(Bucket="bucket")
        s3.put_object(Bucket="bucket", Key="plain", Body=b"plain")
        s3.put_object(Bucket="bucket", Key="sealed", Body=b"sealed", ServerSideEncryption="AES256")
        assert self.cli("store", "--name=pin", "-").returncode == 0

    def read(self, key: str) -> bytes:
        return bytes(self.s3().get_object(Bucket="bucket", Key=key)["Body"].read())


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
        wait_until(lambda: "kit lacks the master key" in machine.cli("doctor").stdout, WAIT_S, "the remark returns")
        assert machine.cli("recovery-kit", "--passphrase", kit, P2PFS_PASSPHRASE="right").returncode == 0
        assert (machine.data / "secret").read_text().strip() not in Path(kit).read_text()
        assert "never exported" not in machine.cli("doctor").stdout
    shutil.rmtree(machine.data)
    machine.data = machine.folder / "elsewhere"

    wrong = machine.restore(f"--kit={kit}", *machine.disks, P2PFS_PASSPHRASE="wrong")
    assert wrong.returncode == errors.Corrupt.exit_code and not machine.data.exists()
    done = machine.restore(f"--kit={kit}", machine.disks[1], P2PFS_PASSPHRASE="right")  # it finds the other disk
    assert "Not recovered" not in done.stdout
    key = dict(machine.printed)
    with machine.running(start_command(done)):
        assert machine.printed == key and machine.cli("cat", "pin").stdout == "pin"
        assert (machine.read("plain"), machine.read("sealed")) == (b"plain", b"sealed")
        machine.s3().put_object(Bucket="bucket", Key="new", Body=b"new", ServerSideEncryption="AES256")
        assert machine.cli("disk", "ls").stdout.count("ok") == 2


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
    new_client = machine.s3()
    with machine.running(start_command(done)):
        for client in (old_client, new_client):
            assert client.get_object(Bucket="bucket", Key="sealed")["Body"].read() == b"sealed"


def test_outdated_directory_lacks_a_newer_master_key(machine: Machine) -> None:
    kit, backup = str(machine.folder / "kit"), machine.folder / "backup"
    with machine.running(machine.first_start):
        pass
    shutil.copytree(machine.data, backup)
    with machine.running(machine.first_start):
        machine.fill()
        assert machine.cli("recovery-kit", kit).returncode == 0
    shutil.rmtree(machine.data)
    backup.rename(machine.data)
    assert "Not recovered: the master keys" in machine.restore(*machine.disks).stdout
    with machine.running(start_command(machine.restore(f"--kit={kit}", *machine.disks))):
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
