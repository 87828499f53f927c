"""The reader of other programs' credentials."""

from __future__ import annotations

import pytest

from p2pfs import errors
from p2pfs.client.credentials_file import MAX_BYTES, is_csv, parse

SECRET = "abc/def+g#i="
ENV = f"AWS_ACCESS_KEY_ID=loki\nAWS_SECRET_ACCESS_KEY={SECRET}\n"
JSON = f'{{"status":"success","accessKey":"loki","secretKey":"{SECRET}"%s}}\n'
PROFILES = f"[default]\n{ENV.replace('loki', 'other')}[profile logs]\n{ENV}[empty]\nregion = x\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", [
    ENV,
    f"# AWS_ACCESS_KEY_ID=old\nexport A=b AWS_ACCESS_KEY_ID='loki' AWS_SECRET_ACCESS_KEY=\"{SECRET}\"  # note\n",
    f"environment:\n  - MINIO_ROOT_USER=loki\n  - \"MINIO_ROOT_PASSWORD={SECRET}\"\n",
    f"environment:\n  MINIO_ACCESS_KEY: loki\n  MINIO_SECRET_KEY: {SECRET}\n{ENV}",
    f'$Env:AWS_ACCESS_KEY_ID="loki"\n$Env:AWS_SECRET_ACCESS_KEY="{SECRET}"',
    f"[default]\naws_access_key_id = loki\naws_secret_access_key = {SECRET}\n",
    JSON % ',"accountStatus":"enabled","expiration":"1970-01-01T00:00:00Z"',
    f'{{\n "AccessKey": {{"AccessKeyId": "loki", "SecretAccessKey": "{SECRET}", "Status": "Active"}}\n}}',
])
def test_forms(text: str, encoding: str) -> None:
    assert parse(text.replace("\n", "\r\n").encode(encoding), "f") == ("loki", SECRET, "", None)


def test_name_expiry_profile_and_literal_values() -> None:
    text = JSON % ',"name":"logs","expiration":"1970-01-02T01:00:00+01:00"'
    assert parse(text.encode(), "f")[2:] == ("logs", 86400)
    assert parse(PROFILES.encode(), "f", "logs").access_key == "loki"
    assert parse(ENV.replace(SECRET, "'pa$$word'").encode(), "f").secret_key == "pa$$word"


@pytest.mark.parametrize(("text", "cause"), [
    ("", "no access key"),
    (PROFILES, "--profile: default, logs$"),
    (ENV + ENV.replace("loki", "other"), "line 3: .* twice"),
    (JSON % "" + (JSON % "").replace("loki", "other"), "2 different keys"),
    (ENV + "AWS_SESSION_TOKEN=x", "temporary"),
    (ENV.partition("\n")[2], "AWS_ACCESS_KEY_ID is missing"),
    (ENV.replace(SECRET, f"{SECRET} more"), "line 2: .* space"),
    (ENV.replace(SECRET, f'"{SECRET}'), "quotes"),
    (ENV.replace(SECRET, "${PASSWORD}"), "single quotes"),
    (JSON % ',"accountStatus":"disabled"', "disabled"),
    (JSON % ',"expiration":"soon"', "expiration"),
    (JSON % ",", "JSON"),
    pytest.param(" " * MAX_BYTES + ENV, "right file", id="long"),
])
def test_refusals_name_the_cause_and_not_the_secret(text: str, cause: str) -> None:
    with pytest.raises(errors.UsageError, match=cause) as caught:
        parse(text.encode(), "f")
    assert SECRET not in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("delimiter", ",;\t")
def test_both_csv_layouts_of_aws(encoding: str, delimiter: str) -> None:
    short, long = (it.replace(",", delimiter).encode(encoding) for it in (
        "Access key ID,Secret access key\r\nAKIA1,+old/secret\r\n",
        "User name,Password,Access key ID,Secret access key,Console login link\r\n"
        'app,"a,b",AKIA1,+old/secret,link\r\nloki,,AKIA2,other-secret,link\r\n,,,,\r\n',
    ))
    assert parse(short, "-") == ("AKIA1", "+old/secret", "", None)
    assert parse(long, "-", "app") == ("AKIA1", "+old/secret", "app", None)
    assert is_csv(short) and not is_csv(b"# Access key ID,Secret access key\naccess_key=abc\nsecret_key=old-secret")
