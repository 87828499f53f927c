"""`[gateway] auto_https` between machines: what the commands print is pasted into the shell of another."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import CLI, NODE, Node, clean_environment, run, wait_until
from devtools.harness.network import Network
from p2pfs.config import load
from p2pfs.setup import one_machine, s3_quickstart

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
A, B, CLIENT = (Network.ip(it) for it in range(3))
TRUSTING = "export CURL_CA_BUNDLE=ca.pem SSL_CERT_FILE=ca.pem; "


class Street:
    """Two machines for nodes, and a client's."""

    def __init__(self, folder: Path, network: Network) -> None:
        self.folder, self.network, self.nodes = folder, network, []
        self.home = folder / "home"
        self.home.mkdir()

    def node(self, number: int, *argv: str, input: str = "", **options: str) -> Node:
        node = Node(self.folder, "ab"[number], {"storage.reserve_free": "0", "s3.processes": "1"})
        del node.options["s3.listen"]
        node.options |= {"node.listen": f"{Network.ip(number)}:4801", "gateway.listen": "0.0.0.0:4880"}
        node.options |= {name.replace("__", "."): value for name, value in options.items()}
        node.prefix = self.network.inside(number)
        assert (done := node.make(*argv, input=input)).returncode == 0, done.stderr
        self.nodes.append(node)
        return node

    def shell(self, script: str, machine: int = 2) -> subprocess.CompletedProcess[str]:
        environment = {
            "HOME": str(self.home), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "AWS_EC2_METADATA_DISABLED": "true", "RESTIC_PASSWORD": "words",
            "PYENV_ROOT": os.environ.get("PYENV_ROOT", os.path.expanduser("~/.pyenv")),
        }
        return subprocess.run(
            [*self.network.inside(machine), "bash", "-ec", script], env=environment, cwd=self.home, text=True,
            capture_output=True, check=False, timeout=120,
        )

    def paste(self, script: str, machine: int = 2) -> str:
        done = self.shell(script, machine)
        assert done.returncode == 0, script + done.stderr
        return done.stdout

    def is_served(self, host: str, options: str = "") -> bool:
        return not self.shell(f"{TRUSTING} curl -f {options} https://{host}:4881/minio/health/live").returncode

    def trust(self, node: Node) -> str:
        (self.home / "ca.pem").write_text(pem := node.cli("https", "ca").stdout)
        return pem

    def get(self, link: str) -> subprocess.CompletedProcess[str]:
        return run(CLI, "cat", link, prefix=self.network.inside(2), env=clean_environment(), timeout=60)


@pytest.fixture
def street(tmp_path: Path) -> Iterator[Street]:
    with Network(3) as network:
        yield (street := Street(tmp_path, network))
        for node in street.nodes:
            node.kill()


def test_what_init_and_join_open_is_https_under_one_authority(street: Street) -> None:
    a = street.node(0, "init", "--yes", s3__domains="s3.example.org", s3__website_listen=f"{A}:4882").start()
    b = street.node(1, "join", "--yes", input=a.cli("invite").stdout).start()
    for url in (f"{host}:{port}" for host in (A, B) for port in range(4880, 4884)):
        assert "only HTTPS" in street.paste(f"curl -s http://{url}/")
    assert street.trust(a).startswith(b.cli("https", "ca").stdout)
    for url in (f"{host}:{port}" for host in (A, B) for port in range(4880, 4884)):
        street.paste(f"{TRUSTING} curl -s https://{url}/")
    for name in ("s3.example.org", "bucket.s3.example.org"):
        street.paste(f"{TRUSTING} curl -s --resolve {name}:4881:{A} https://{name}:4881/")
    assert not street.is_served("example.org", f"--resolve example.org:4881:{A}")

    link = a.cli("web").stdout.strip()
    assert link.startswith("http://127.0.0.1:4880/")
    assert "Secure" not in street.paste(f"curl -fsi '{link}'", machine=0)
    remote = link.replace("http://127.0.0.1", f"https://{A}")
    assert re.search("Set-Cookie: __Host-.*Secure", street.paste(f"{TRUSTING} curl -fsi '{remote}'"))


def test_a_share_link_names_its_authority(street: Street) -> None:
    a = street.node(0, "init", "--yes").start()
    a.cli("store", "--name=note", "-", input="hello")
    link = a.cli("share", "note").stdout.strip()
    assert link.startswith(f"https://{A}:4883/") and street.get(link).stdout == "hello"
    for other in (link.partition("#")[0], link[:-8] + "a" * 8):
        assert "is not trusted" in street.get(other).stderr
    a.cli("share", "revoke", link)
    assert "revoked" in street.get(link).stderr


@pytest.mark.slow
@pytest.mark.parametrize("client", ["aws", "restic", "rclone"])
def test_the_consoles_examples_can_be_pasted(street: Street, client: str) -> None:
    if not shutil.which(client):
        pytest.skip(f"needs {client}")
    a = street.node(0, "init", "--yes").start()
    a.cli("s3", "mb", "backups")
    token = a.cli("token", "--role=admin").stdout.strip()
    created = json.loads(street.paste(
        f"curl -fs -H 'Authorization: Bearer {token}' --json '{{}}' http://127.0.0.1:4880/api/v1/keys", machine=0
    ))
    lines = created["snippets"][client].split("\n")
    assert all(it.startswith("export ") for it in lines if created["secret_key"] in it)  # ps shows arguments
    street.paste("export AWS_CA_BUNDLE=/etc/ssl/certs/ca-certificates.crt\n" + created["snippets"][client])


def test_what_setup_prints_can_be_pasted(street: Street) -> None:
    config = load(street.node(0, "init", s3__listen=f"{A}:4881").start().config)
    lines = one_machine._summary(config, s3_quickstart.provision(config, s3_quickstart.S3Settings()))
    script = "\n".join(it for it in lines if it.startswith(("  export ", "  printf ")))
    assert f"AWS_ENDPOINT_URL=https://{A}:4881" in script
    street.paste(f"""{script}
        curl -f $AWS_ENDPOINT_URL/minio/health/live
        python -c 'import boto3; boto3.client("s3").create_bucket(Bucket="made")'
        python -c 'import sys, urllib.request as it; it.urlopen(sys.argv[1])' $AWS_ENDPOINT_URL/minio/health/live
    """)


def test_what_the_quick_start_prints_can_be_pasted(street: Street) -> None:
    street.paste("""
        p2pfs-node s3 --data=data -os3.listen=0.0.0.0:4881 -ogateway.auto_https=on > printed 2> log &
        trap 'kill $!; wait' EXIT
        until grep -q SECRET printed; do kill -0 $!; sleep 0.1; done
        set -a; . ./printed
        python -c 'import boto3; boto3.client("s3").list_buckets()'
    """)


def test_trust_outlasts_a_new_address_and_a_new_system_disk(street: Street, tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    a = street.node(0, "init", s3__listen="0.0.0.0:4881", storage__disks=str(disk), cluster__replicas="1").start()
    pem = street.trust(a)
    street.paste("ip addr add 10.77.0.77/24 dev eth0", machine=0)
    wait_until(lambda: street.is_served("10.77.0.77"), 30, "the certificate has the new address")
    a.cli("recovery-kit", str(tmp_path / "kit"))
    a.stop()
    for folder in (a.data_dir, a.config.parent):
        shutil.rmtree(folder)

    a.prefix, a.config = street.network.inside(1), a.data_dir / "node.ini"
    argv = ("restore", f"--data={a.data_dir}", f"--kit={tmp_path / 'kit'}", f"--host={B}", str(disk))
    assert (done := run(NODE, *argv, prefix=a.prefix, env=clean_environment())).returncode == 0, done.stderr
    assert a.start().cli("https", "ca").stdout == pem and street.is_served(B)


def test_clients_that_trust_both_secrets_outlast_a_rotation(street: Street) -> None:
    a = street.node(0, "init", "--yes").start()
    old_pem, file = street.trust(a), a.config.with_name("secret")
    old, new = file.read_text(), "n" * 40 + "\n"

    def accept(*secrets: str) -> None:
        before = a.cli("https", "ca").stdout
        file.write_text("".join(secrets))
        a.signal(signal.SIGHUP)
        wait_until(lambda: a.cli("https", "ca").stdout != before, 30, "the reload")

    accept(old, new)
    street.trust(a)
    accept(new, old)
    accept(new)
    assert street.is_served(A)
    (street.home / "ca.pem").write_text(old_pem)
    wait_until(lambda: not street.is_served(A), 30, "the old authority has ended")


def test_an_older_configuration_stays_plain_until_doctors_command(street: Street) -> None:
    a = street.node(0, "init", "--yes")
    a.config.write_text(re.sub("^auto_https = .*", "", a.config.read_text(), flags=re.MULTILINE))
    street.trust(a.start())
    street.paste(f"curl -f http://{A}:4881/minio/health/live")
    command = re.search(r"run `p2pfs-cli (https.*?)`", a.cli("doctor", check=False).stdout)
    a.cli(*command[1].split())
    assert street.is_served(A) and "unencrypted" not in a.cli("doctor", check=False).stdout
    street.paste("curl -f http://127.0.0.1:4880/healthz", machine=0)
    assert load(a.config).gateway.auto_https == "on"
