"""Checks the API against its OpenAPI document, with valid and invalid requests that schemathesis generates."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster
from tests.cluster.http.http_client import http_request

CONFIG = """
hooks = "hooks.py"

[parameters]
"path.ref" = "known"
"path.name" = "known"
"query.after" = ""
"query.parity" = "off"
"header.If-Match" = "*"
"header.If-None-Match" = "other"

[checks]
positive_data_acceptance.expected-statuses = ["2xx", 401, 403, 404, 409, 416]

[[operations]]
include-path = "/ls/{ref}"
parameters = { "path.ref" = "folder" }

[[operations]]
include-name = "DELETE /files/{ref}"
parameters = { "path.ref" = "unwanted" }

# The schema does not have S3's rules for names and settings, nor the limits of lifetimes.
[[operations]]
include-path-regex = "^/(buckets|keys|invitations|shares)"
checks.positive_data_acceptance.enabled = false

# Nor does it have the syntax of paths, versions and selections.
[[operations]]
include-path-regex = "^/(archive|content|delete|file|folder|history|metadata|move|placement|recover|tags)$"
checks.positive_data_acceptance.enabled = false

# A single node cannot be drained, which is a 503.
[[operations]]
include-name = "POST /drain"
enabled = false

# It makes no CARs.
[[operations]]
include-name = "POST /import"
checks.positive_data_acceptance.enabled = false
"""
HOOKS = """
import re, schemathesis

@schemathesis.hook
def before_call(context, case, kwargs):
    if case.query and re.fullmatch("[0-9a-fA-F]{64}", str(case.query.get("sha256", ""))):
        del case.query["sha256"]  # it is that of no body that is made up
"""


@pytest.mark.slow
def test_schemathesis_finds_nothing(tmp_path: Path) -> None:
    pytest.importorskip("schemathesis", reason="make check installs it")
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "file").write_bytes(b"inside")
    with Cluster(tmp_path, 1, gateway__listen="127.0.0.1:0") as cluster:
        node = cluster[0]
        for name in ("known", "unwanted"):
            node.cli("store", f"--name={name}", str(tmp_path / "folder" / "file"))
        node.cli("store", str(tmp_path / "folder"))
        token = node.json("token", "--role=admin")[0]
        document = f"{token['url']}api/v1/openapi.json"
        assert json.loads(http_request(document).body)["openapi"] == "3.1.0"
        (tmp_path / "schemathesis.toml").write_text(CONFIG)
        (tmp_path / "hooks.py").write_text(HOOKS)
        done = subprocess.run(
            [
                Path(sys.executable).with_name("schemathesis"), "--config-file=schemathesis.toml", "run", document,
                f"--header=Authorization: Bearer {token['token']}", "--max-examples=50", "--no-color", "--seed=1",
            ],
            cwd=tmp_path, capture_output=True, text=True, timeout=280, check=False,
        )
        assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-2000:]
        assert " failed:" not in node.log()
