"""Tests what `p2pfs-node s3` makes of the environment of a MinIO container."""

import os
from pathlib import Path

import pytest

from p2pfs import daemon, errors
from p2pfs.s3_formats.access import policies
from p2pfs.setup import s3_quickstart
from p2pfs.setup.s3_quickstart import pop_settings


def test_default_buckets_get_their_policies() -> None:
    environ = {"MINIO_DEFAULT_BUCKETS": "aaa:download; bbb,ccc:none ddd:public", "P2PFS_S3_BUCKETS": "aaa,eee"}
    buckets = pop_settings(environ).buckets
    assert {name: policies.is_public(it) for name, it in buckets.items()} == {
        "aaa": True, "bbb": False, "ccc": False, "ddd": True, "eee": False,
    }
    assert "PutObject" in buckets["ddd"] and "PutObject" not in buckets["aaa"]


@pytest.mark.parametrize("environ", [
    {"MINIO_DEFAULT_BUCKETS": "aaa:readonly"}, {"MINIO_DEFAULT_BUCKETS": "A:public"},
    {"P2PFS_S3_BUCKETS": "aaa:public"}, {"MINIO_DOMAIN": "http://s3.example"}, {"MINIO_ROOT_USER_FILE": "/dev/null"},
    {"MINIO_ROOT_PASSWORD_FILE": "/missing/hunter22"}, {"MINIO_ACCESS_KEY": "alone"},
])
def test_wrong_values_are_refused_by_name(environ: dict[str, str]) -> None:
    with pytest.raises(errors.ConfigError, match=next(iter(environ))) as caught:
        pop_settings(dict(environ))
    assert "hunter22" not in str(caught.value)


def test_files_and_old_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s3_quickstart, "SECRETS_DIR", str(tmp_path))
    (tmp_path / "user").write_text("root\r\n")
    (tmp_path / "secret").write_text("password\n")
    old = {"MINIO_ACCESS_KEY": "old", "MINIO_SECRET_KEY": "old-secret"}
    assert pop_settings(dict(old))[:2] == ("old", "old-secret")
    files = {"MINIO_ROOT_USER_FILE": "user", "MINIO_ROOT_PASSWORD_FILE": str(tmp_path / "secret")}
    settings = pop_settings(files | old | {"MINIO_ROOT_USER": "other"})
    assert settings[:2] == ("root", "password")
    assert settings.warnings == ["MINIO_ACCESS_KEY is ignored", "MINIO_SECRET_KEY is ignored"]


def test_other_variables_are_named_without_their_values() -> None:
    environ = {"MINIO_DOMAIN": "S3.example,b.example", "MINIO_IDENTITY_LDAP_X": "hunter22", "MINIO_X": "hunter22"}
    ldap, other = pop_settings(environ).warnings
    assert ldap.startswith("MINIO_IDENTITY_LDAP_X is ignored: there is no login") and "hunter22" not in ldap
    assert other == "MINIO_X is ignored"
    assert environ == {"P2PFS_S3_DOMAINS": "s3.example b.example"}
    assert pop_settings(environ | {"MINIO_DOMAIN": "c.example"}).warnings == ["MINIO_DOMAIN is ignored"]


@pytest.mark.parametrize(("name", "value", "remedy"), [
    ("KMS_AUTO_ENCRYPTION", "on", ""), ("KMS_AUTO_ENCRYPTION", '"True"\r', ""), ("KMS_KES_API_KEY", "hunter22", ""),
    ("API_ROOT_ACCESS", "off", ""), ("POLICY_PLUGIN_URL", "https://opa", ""), ("WORM", "on", ""),
    ("CONFIG_ENV_FILE", "/etc/config.env", ""), ("STS_DURATION", "1h", ""),
    ("SCHEME", "https", "gateway.auto_https=on"), ("OPTS", "--quiet --certs-dir /certs", "gateway.auto_https=on"),
    ("ADDRESS", "127.0.0.1:9000", "s3.listen=127.0.0.1:9000"), ("AUDIT_KAFKA_ENABLE_a", "on", "log.access=-"),
    ("STORAGE_CLASS_STANDARD", "EC:2", "storage.disks=/a,/b"), ("VOLUMES", "/mnt/{1...4}", "storage.disks=/a,/b"),
    ("IAM_OPA_URL", "https://opa", ""), ("AUDIT_LOGGER_HTTP_ENDPOINT_a", "https://log", "log.access=-"),
    ("ARGS", "/mnt/{1...4}", "storage.disks=/a,/b"), ("ENDPOINTS", "/mnt/1 /mnt/2", "storage.disks=/a,/b"),
    ("INTERFACE", "wg0", "s3.listen=10.0.0.1:9000"), ("OPTS", "--address 127.0.0.1:9000", "s3.listen=127.0.0.1:9000"),
    ("OPTS", "--quiet --config=/etc/minio.yaml", ""),
])
def test_no_node_starts_without_a_protection(tmp_path: Path, capsys, monkeypatch, name, value, remedy) -> None:
    started, argv = [], ["s3", f"--data={tmp_path}/d", "-os3.listen=:4881"]
    monkeypatch.setattr(daemon, "_run", lambda *it: started.append(it))
    monkeypatch.setattr(os, "umask", lambda _: 0)
    for _ in ("a new folder", "an existing node"):
        monkeypatch.setenv(f"MINIO_{name}", value)
        assert daemon.main(argv) == 2 and not started
        assert f"MINIO_{name}" in (error := capsys.readouterr().err) and "hunter22" not in error
        s3_quickstart.ensure_node(f"{tmp_path}/d", [])
    if remedy:
        monkeypatch.setenv(f"MINIO_{name}", value)
        assert daemon.main([*argv, f"-o{remedy}"]) == 0 and started


def test_variables_that_ask_for_no_protection_do_not_prevent_a_start(tmp_path: Path) -> None:
    environ = {f"MINIO_{name}": value for name, value in {
        "KMS_AUTO_ENCRYPTION": "off", "KMS_KES_ENDPOINT": "", "API_ROOT_ACCESS": "on", "SCHEME": "http",
        "OPTS": "--console-address :9001 --address=':9000'",
        "ADDRESS": ":9000", "VOLUMES": "/data", "STORAGE_CLASS_STANDARD": "EC:0",
        "AUDIT_WEBHOOK_ENABLE": "off", "AUDIT_WEBHOOK_ENDPOINT": "http://a", "BROWSER": "off",
    }.items()}
    s3_quickstart.ensure_node(f"{tmp_path}/d", ["s3.listen=:4881"], pop_settings(environ).ignored)
    assert environ == {"P2PFS_GATEWAY_KEY_LOGIN": "off"}


def test_the_kms_key_gives_a_named_and_a_default_key() -> None:
    encoded = "a2tr" * 10 + "a2s="
    environ = {"MINIO_KMS_SECRET_KEY": f'"my-key:{encoded}"'}
    settings = pop_settings(environ)
    named, default = settings.master_keys
    assert (named.name, named.material, default.name) == ("my-key", b"k" * 32, "default")
    assert default.material != named.material and not environ and not settings.warnings
    for value in (encoded, f"a b:{encoded}", "my-key:a2tr", f"my-key:{encoded}ü"):
        with pytest.raises(errors.ConfigError, match=r"32 bytes in base64$"):
            pop_settings({"MINIO_KMS_SECRET_KEY": value})
