"""Checks the image, the compose files and the chart without their tools. `make check` runs them."""

import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import yaml

from p2pfs import daemon, errors
from p2pfs.config import ALL_OPTIONS, Config, load
from p2pfs.setup import s3_quickstart
from p2pfs.version import VERSION

CONF = Path(__file__).parents[2] / "conf"
CHART = CONF / "helm/p2pfs"
CONTAINERFILE = (CONF / "Containerfile").read_text()
IMAGE_ENV = dict(re.findall(r"(P2PFS_\w+)=(\S+)", "".join(re.findall(r"(?m)^ENV .*\n", CONTAINERFILE))))
SECRET = "0123456789abcdef" * 3


def services(file: str) -> dict[str, Any]:
    return yaml.safe_load((CONF / file).read_text())["services"]


def start(folder: Path, monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]) -> Config:
    """Return the configuration that `p2pfs-node s3` would run with in the image."""
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", IMAGE_ENV | variables)
        s3_quickstart.pop_settings(os.environ)
        return load(s3_quickstart.ensure_node(str(folder), []), [])


def filled(service: dict[str, Any]) -> dict[str, str]:
    """Return a service's environment, with a value for each required variable."""
    return {
        name: re.sub(r"\$\{\w+:-(.*)\}", r"\1", re.sub(r"\$\{\w+:\?.*\}", SECRET, value))
        for name, value in service["environment"].items()
    }


def test_node_accepts_container_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = start(tmp_path, monkeypatch, {})
    assert config.s3.listen == "0.0.0.0:4881" and str(config.control_path) == IMAGE_ENV["P2PFS_NODE"]


@pytest.mark.parametrize("file", ["compose.yaml", "compose.cluster.yaml"])
def test_compose_files(file: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = services(file)
    configs = [start(tmp_path / name, monkeypatch, filled(service)) for name, service in nodes.items()]
    addresses = tuple(f"{name}:4801" for name in nodes)
    for config, service in zip(configs, nodes.values(), strict=True):
        assert service["image"].endswith(f":{VERSION}}}")
        assert int(service["stop_grace_period"][:-1]) > daemon.GRACE_S + daemon.STOP_TIMEOUT_S
        assert all(":?" in value for name, value in service["environment"].items() if "SECRET" in name), "no default"
        assert config.s3.master_key_file == Path("/keys/master-keys") and service["volumes"][1].endswith(":/keys")
        assert config.cluster.bootstrap_expect == len(nodes)
        assert config.cluster.seeds == (addresses if len(nodes) > 1 else ())
    assert len(nodes) == 1 or tuple(it.node.advertise for it in configs) == addresses
    volumes = [it.partition(":")[0] for service in nodes.values() for it in service["volumes"]]
    assert len(set(volumes)) == 2 * len(nodes)


def test_secret_from_the_environment_is_not_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {"P2PFS_CLUSTER_SECRET": SECRET}
    first = start(tmp_path, monkeypatch, variables)
    assert first.secrets[0].reveal() == SECRET
    assert not any(SECRET.encode() in it.read_bytes() for it in tmp_path.rglob("*") if it.is_file())
    with pytest.raises(errors.ConfigError, match="without authentication"):
        start(tmp_path, monkeypatch, {})
    (tmp_path / "node.ini").unlink()
    with pytest.raises(errors.Refused, match="another cluster"):
        start(tmp_path, monkeypatch, {"P2PFS_CLUSTER_SECRET": SECRET[::-1]})
    assert start(tmp_path, monkeypatch, variables).node.id == first.node.id


def test_removing_a_variable_takes_effect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert start(tmp_path, monkeypatch, {"P2PFS_GATEWAY_ANONYMOUS": "read"}).gateway.anonymous == "read"
    assert start(tmp_path, monkeypatch, {}).gateway.anonymous == "none"


def test_outside_the_image_variables_are_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {"P2PFS_S3_LISTEN": "0.0.0.0:9000", "P2PFS_STORAGE_DISKS": str(tmp_path / "disk")}
    (tmp_path / "disk").mkdir()
    secret = {"P2PFS_CLUSTER_SECRET": SECRET}
    monkeypatch.setattr(os, "environ", variables | secret)
    path = s3_quickstart.ensure_node(str(tmp_path / "node"), [])
    assert load(path, [], secret) == load(path, [], variables | secret)
    assert SECRET not in Path(path).read_text()


def test_node_becomes_ready_once_space_is_freed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = mock.Mock(**{"gateways.s3.url": ""})
    monkeypatch.setattr(os, "environ", dict(IMAGE_ENV))
    monkeypatch.setattr(daemon.green, "sleep", lambda seconds: None)
    monkeypatch.setattr(daemon, "_run", lambda path, overrides, on_ready, _: on_ready(node))
    monkeypatch.setattr(s3_quickstart, "provision", mock.Mock(side_effect=[errors.NoSpace("the disk is full"), None]))
    daemon._run_for_s3(str(tmp_path), [])
    assert node.provisioning.is_key_replaced is None


def test_data_of_minio_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / ".minio.sys").mkdir()
    with pytest.raises(errors.Refused, match="MinIO's data"):
        start(tmp_path, monkeypatch, {})
    assert os.listdir(tmp_path) == [".minio.sys"]


@pytest.mark.parametrize(("command", "code", "expected"), [
    ("server /data", 0, "0.0.0.0:9000 0.0.0.0:9001 s3 --data=/data"),
    ("minio server --address=[::]:80 /x --console-address :90", 0, "[::]:80 0.0.0.0:90 s3 --data=/x"),
    ("P2PFS_S3_LISTEN=[::]:80 P2PFS_GATEWAY_LISTEN= server /data", 0, "[::]:80  s3"),
    ("server /data{1...4}", 2, "one directory"),
    ("server /a /b", 2, "one directory"),
    ("server http://minio{1...4}/data", 2, "several nodes"),
    ("server --certs-dir=/certs /data", 2, "--certs-dir is not supported"),
    ("server /data --address", 2, "needs an address"),
    ("server", 2, "directory is missing"),
    ("minio gateway s3", 2, "only command"),
])
def test_command_of_minio(command: str, code: int, expected: str, tmp_path: Path) -> None:
    for name in ("minio", "server"):
        (tmp_path / name).symlink_to(CONF / "container/minio")
    (tmp_path / "p2pfs-node").write_text('#!/bin/sh\necho "$P2PFS_S3_LISTEN $P2PFS_GATEWAY_LISTEN $*"')
    (tmp_path / "p2pfs-node").chmod(0o755)
    done = subprocess.run(
        ["env", f"PATH={tmp_path}", *command.split()], env=IMAGE_ENV, capture_output=True, text=True, check=False
    )
    assert done.returncode == code and expected in done.stdout + done.stderr


def test_chart_matches_the_product() -> None:
    chart, values = (yaml.safe_load((CHART / name).read_text()) for name in ("Chart.yaml", "values.yaml"))
    templates = "".join(it.read_text() for it in (CHART / "templates").iterdir())
    assert chart["appVersion"] == VERSION and f"p2pfs:{VERSION} " in CONTAINERFILE
    assert set(re.findall(r"\.Values\.(\w+)", templates)) == set(values)
    assert set(json.loads((CHART / "values.schema.json").read_text())["properties"]) == {*values, "global"}
    known = {*(it.variable for it in ALL_OPTIONS.values()), *s3_quickstart.KEY_VARIABLES[0], "P2PFS_S3_BUCKETS"}
    assert set(re.findall(r"P2PFS_\w+", templates)) <= known | {"P2PFS_S3_APPLY"}
