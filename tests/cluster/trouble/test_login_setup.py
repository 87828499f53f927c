"""Logins on a machine made by `p2pfs-node s3`, and what a recovery kit keeps of them."""

import shutil
from pathlib import Path
from urllib.parse import urlencode

from devtools.harness.cluster import free_port, short_path
from devtools.harness.s3 import send
from p2pfs.config import load
from tests.cluster.access.login_requests import BROWSER, FORM, jar
from tests.cluster.trouble.kit_machine import Machine


def test_the_root_key_logs_in_and_the_kit_has_the_files_of_providers(tmp_path: Path) -> None:
    machine, port, kit = Machine(short_path(tmp_path)), free_port(), tmp_path / "kit"
    (secret := tmp_path / "client secret").write_text("word")
    with machine.running(
        [*machine.first_start, f"-ogateway.listen=127.0.0.1:{port}"],
        P2PFS_OIDC_PROVIDERS=f'corp issuer=https://127.0.0.1:1\n client_id=a secret_file="{secret}" ca_file={kit}.pem',
        P2PFS_OIDC_CONSOLE_RULES='corp group="a, b" role=read\r\ncorp group=c role=admin',
    ):
        form = {"access_key": machine.printed["ACCESS_KEY_ID"], "secret_key": machine.printed["SECRET_ACCESS_KEY"]}
        assert f"console at http://127.0.0.1:{port}/ with the access key" in (machine.folder / "log").read_text()
        login = send(port, "POST", "/login", urlencode(form).encode(), FORM | BROWSER)
        assert b'data-role="admin" data-scope="cluster"' in send(port, "GET", "/", b"", jar(login)).body
        assert machine.cli("recovery-kit", str(kit)).returncode == 0
    written = load(machine.data / "node.ini", environ={}).oidc
    secret.unlink()
    shutil.rmtree(machine.data)

    assert "Not recovered: the ca_file of corp" in machine.restore(f"--kit={kit}", *machine.disks).stdout
    restored, secret = load(machine.data / "node.ini", environ={}).oidc, machine.data / "oidc-corp.secret"
    assert restored.providers == (written.providers[0]._replace(secret_file=str(secret)),)
    assert secret.read_text() == "word" and secret.stat().st_mode & 0o077 == 0
    assert [it.group for it in restored.console_rules] == ["a, b", "c"]
