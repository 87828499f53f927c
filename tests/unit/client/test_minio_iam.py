"""Reading MinIO's IAM export, and the rights that its keys get."""

import io
import json
import zipfile
from typing import Any

import pytest

from p2pfs.client.minio_iam import MAX_BYTES, Rights, greatest, parse
from p2pfs.errors import UsageError
from tests.unit.client.iam_cases import ALL, CASES, ONE, allow, deny

SECRET = "the-old-secret"


def documents(statements: list[Any], **account: Any) -> dict[str, Any]:
    """Return an export with the user `home` and its service account `app`."""
    key = {"secretKey": SECRET, "status": "on", "parent": "home", "claims": {"sa-policy": "inherited-policy"}}
    return {
        "policies": {"own": {"Statement": statements}, "keep": {"Statement": [deny("Delete*", "*")]}},
        "users": {"home": {"secretKey": SECRET, "status": "enabled"}}, "svcaccts": {"app": key | account},
        "groups": {}, "user_mappings": {"home": {"policy": "own"}}, "group_mappings": {"team": {"policy": "keep"}},
    }


def packed(files: dict[str, Any], method: int = zipfile.ZIP_DEFLATED) -> bytes:
    with zipfile.ZipFile(data := io.BytesIO(), "w", method) as archive:
        for name, document in files.items():
            archive.writestr(f"iam-assets/{name}.json", json.dumps(document))
    return data.getvalue()


def mapped(files: dict[str, Any], *most: Any) -> tuple[Rights, list[str]]:
    export = parse(packed(files), "-")
    assert export.credentials("app").secret_key == SECRET
    return greatest(export.policies("app", "root"), export.user_of("app"), Rights(*most))


@pytest.mark.parametrize("name", CASES)
def test_policies(name: str) -> None:
    statements, expected = CASES[name]
    if expected:
        assert mapped(documents(statements))[0] == expected
    else:
        with pytest.raises(UsageError, match=r"allow nothing|would add"):
            mapped(documents(statements))


def test_limits_only_narrow() -> None:
    assert mapped(documents([allow("Get* List*", "on*")]), "store", ("one", "two"))[0] == ("read", ONE, "")
    assert mapped(documents([allow("*", "one/* two/*")]), "backup", ONE, "in/")[0] == ("backup", ONE, "in/")


def test_losses_are_named() -> None:
    assert mapped(documents([ALL]))[1] == []
    assert mapped(documents(CASES["hidden"][0]))[1] == ["other access to two/*"]
    assert "s3:DeleteObject" in mapped(documents([ALL]), "read")[1][0]


def test_user_group_and_embedded_policy_all_count() -> None:
    files = documents([allow("*", "one/* two/*")], sessionPolicy={"Statement": [allow("*", "one/* three/*")]})
    assert mapped(files | {"groups": {"team": {"status": "enabled", "members": ["home"]}}})[0] == ("backup", ONE, "")
    assert mapped(documents([], parent="root")) == (Rights(), ["MinIO's administration"])


@pytest.mark.parametrize(("files", "reason"), [
    (documents([ALL], status="off"), "it is disabled"),
    (documents([ALL], parent="other"), "--minio-root"),
    (documents([ALL], claims={"sa-policy": "embedded-policy"}), "allow nothing"),
    (documents([ALL], secretKey=f"{SECRET} "), "without spaces"),
    (documents([ALL], secretKey=[SECRET]), "must be a string"),
    (documents([ALL, deny("", "*", NotAction=["s3:GetObject"])]), "allow nothing"),
    (documents([allow("*", "", NotResource=["arn:aws:s3:::one/*"])]), "allow nothing"),
    (documents([ALL] * 501), "over 1000"),
    (documents([ALL]) | {"users": {"home": {"secretKey": SECRET, "status": "disabled"}}}, "user is disabled"),
    (documents([ALL]) | {"groups": {"team": {"status": "disabled", "members": ["home"]}}}, "'team' is disabled"),
    (documents([ALL]) | {"user_mappings": {"home": {"policy": "own,gone"}}}, "'gone' is not in"),
    ({"users": {}}, "expected one iam-assets/policies"),
])
def test_refusals_name_the_cause_and_no_secret(files: dict[str, Any], reason: str) -> None:
    with pytest.raises(UsageError, match=reason) as caught:
        mapped(files)
    assert SECRET not in str(caught.value)


def test_bombs_and_damage() -> None:
    for data, reason in (
        (packed(documents([], name=" " * MAX_BYTES)), "unpacks to over"), (bytes(MAX_BYTES + 1), "has over"),
        (packed(documents([]), zipfile.ZIP_BZIP2), "Deflate"), (packed(documents([]))[:-30], "damaged"),
    ):
        with pytest.raises(UsageError, match=reason):
            parse(data, "-")
