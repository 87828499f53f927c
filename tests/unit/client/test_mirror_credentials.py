"""Tests reading the credentials of an S3 server."""

import pytest

from p2pfs import errors
from p2pfs.client.mirror_credentials import read_credentials

URL = "https://127.0.0.1:9000"
CA = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----"
KEY = "aws_access_key_id = old\naws_secret_access_key = password\n"


@pytest.mark.parametrize(("text", "profile"), [
    ("MINIO_ROOT_USER=old\nMINIO_ROOT_PASSWORD=password\nexport AWS_REGION='eu' AWS_CA_BUNDLE=ca\n# region=x", None),
    (f"[a]\n{KEY}region = eu\nca_bundle = ca\n[b]\n{KEY}region = us\n", "a"),
    (f"[profile a]\n{KEY}region = eu\nca_bundle = ca\n[old]\nregion = us\n", None),
])
def test_key_region_and_ca(tmp_path, text: str, profile: str | None) -> None:
    (tmp_path / "key").write_text(text)
    (tmp_path / "ca").write_text(f"{CA}\n{CA.replace('CERTIFICATE', 'PRIVATE KEY')}")
    assert read_credentials(str(tmp_path / "key"), URL, profile) == {
        "access_key": "old", "secret_key": "password", "region": "eu", "ca": CA,
    }


@pytest.mark.parametrize(("url", "line", "words"), [
    ("https://old:password@127.0.0.1", "", "must not contain"), (URL, "ca_bundle = none", "CA bundle"),
    (URL, "ca_bundle = key", "PEM"),
])
def test_refusals_do_not_show_the_secret(tmp_path, url: str, line: str, words: str) -> None:
    (tmp_path / "key").write_text(KEY + line)
    with pytest.raises(errors.UsageError, match=words) as caught:
        read_credentials(str(tmp_path / "key"), url, None)
    assert "password" not in str(caught.value)
