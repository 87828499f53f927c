"""The reader of other programs' credentials."""

import pytest

from p2pfs import errors
from p2pfs.client.credentials_file import MAX_BYTES, is_csv, parse

SECRET = "abc/def+g#i="
ENV = f"AWS_ACCESS_KEY_ID=loki\nAWS_SECRET_ACCESS_KEY={SECRET}\n"
JSON = f'{{"status":"success","accessKey":"loki","secretKey":"{SECRET}"%s}}\n'
SERVICE = "services:\n minio:\n  environment:\n"
COMPOSE = SERVICE + "   MINIO_ROOT_USER: loki\n   MINIO_ROOT_PASSWORD: %s\n"
PROFILES = f"[default]\n{ENV.replace('loki', 'other')}[profile logs]\n{ENV}[empty]\nregion = x\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("text", [
    ENV,
    f"# AWS_ACCESS_KEY_ID=old\nexport A=b AWS_ACCESS_KEY_ID='loki' AWS_SECRET_ACCESS_KEY=\"{SECRET}\"  # note\n",
    f"{SERVICE}  - MINIO_ROOT_USER=loki\n  - \"MINIO_ROOT_PASSWORD={SECRET}\"\n",
    f"x-secret: &password {SECRET}\n{COMPOSE % '*password'}",
    COMPOSE % f">-\n    {SECRET}",
    f"x-old:\n MINIO_ROOT_PASSWORD: not-in-use\n{COMPOSE % SECRET} web:\n  environment: [A=$B]\n",
    f"x-key: &key {{MINIO_ROOT_USER: old, MINIO_ROOT_PASSWORD: '{SECRET}'}}\n{SERVICE}   <<: *key\n"
    "   MINIO_ROOT_USER: loki\n",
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
    for written, read in (("pa$$words", "pa$words"), ("'it''s-secret'", "it's-secret"), ("12345678", "12345678")):
        assert parse((COMPOSE % written).encode(), "f").secret_key == read


def test_merges_of_merges_do_not_multiply() -> None:
    levels = "".join(f"x{n + 1}: &x{n + 1} {{<<: [*x{n}, *x{n}]}}\n" for n in range(60))
    text = f"x0: &x0 {{MINIO_ROOT_USER: loki, MINIO_ROOT_PASSWORD: {SECRET}}}\n{levels}{SERVICE}   <<: *x60\n"
    assert parse(text.encode(), "f").secret_key == SECRET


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
    (COMPOSE % "*password", "line 5 is not valid YAML"),
    (COMPOSE % "${PASSWORD}", "compose config"),
    (COMPOSE % "[password]", "as text"),
    (COMPOSE % "012345670", "as text"),
    (COMPOSE % SECRET + "   MINIO_ROOT_PASSWORD_FILE: other\n", "another file"),
    (f"kind: Secret\ndata:\n  MINIO_ROOT_USER: bG9raQ\n  MINIO_ROOT_PASSWORD: {SECRET}\n", "line 1: .* no assignment"),
    ("access_key = var.key\nsecret_key = var.secret_key\n}", "line 3: .* no assignment"),
    (f'NOTE="as in\n{ENV}"', "line 1: .* quotes"),
    (ENV.replace(SECRET, f"{SECRET};"), "single quotes"),
    (f"[default]\n{ENV.replace(SECRET, '<your-secret>')}", "placeholder"),
    *((ENV.replace(SECRET, it), "placeholder") for it in (
        "*password", "[your-password]", "YOUR_SECRET_KEY", "op://vault/minio/password", "ENC[AES256_GCM,data:a,iv:b]",
    )),
    (ENV.replace(SECRET, " #fill-in-later"), "space"),
    (ENV.replace(SECRET, " MINIO_BROWSER=off"), "space"),
    (f"[default]\n{ENV.replace(SECRET, repr(SECRET))}", "quotes"),
    (f"[default]\n{ENV}{SECRET[:-1]}\n", "line 4"),
    pytest.param(" " * MAX_BYTES + ENV, "right file", id="long"),
])
def test_refusals_name_the_cause_and_not_the_secret(text: str, cause: str) -> None:
    with pytest.raises(errors.UsageError, match=cause) as caught:
        parse(text.encode(), "f")
    assert SECRET not in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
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
