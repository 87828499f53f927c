"""No text of an INI file is dropped or taken for a part of another setting."""

import json

import pytest

from devtools.harness.sessions import policy, statement
from p2pfs import errors
from p2pfs.access.key_rows import checked_fields
from p2pfs.admin.declared_buckets import DeclaredBucket
from p2pfs.base.terminal import printable
from p2pfs.buckets.rows import BucketInfo
from p2pfs.client.apply_file import parse_declarations
from p2pfs.config import loading

TAGS = {"TagSet": [{"Key": "a", "Value": "b"}]}


def declared(text: str) -> dict[str, dict[str, str]]:
    return {it[1]: it[2] for it in parse_declarations(text, "file", lambda *_: "")}


@pytest.mark.parametrize("text", [
    "[key one] role = read", "[key one]role: read", "[key one] read", "[key one] [key two]",
    "[key one]\nprefix = a/\n  role = read", "[key one]\nprefix = a/ role = read",
    "[key one]\nprefix = a/\n  [key two]",
])
def test_apply_refuses_a_misplaced_setting(text: str) -> None:
    with pytest.raises(errors.ConfigError, match=r"file line \d.*line of its own"):
        declared(text)


@pytest.mark.parametrize("text", [
    "[cluster] secret = hidden", "[gateway] listen =", "[node]\ndata_dir = /a\n  capacity = 1G",
    "[node]\ndata_dir = /a\n  [s3]",
])
def test_a_node_refuses_a_misplaced_setting(text: str) -> None:
    with pytest.raises(errors.ConfigError, match=r"node.ini line \d.*line of its own") as raised:
        loading.parse_text(text, "node.ini")
    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize("rest", [" # see [key two]", "; a comment", ",,", "\xa0", ":", " ----", " // ours"])
def test_a_comment_may_follow_a_header(rest: str) -> None:
    assert declared(f"[key one]{rest}\nrole = read") == {"one": {"role": "read"}}


@pytest.mark.parametrize("value", [
    json.dumps(TAGS, indent=2), json.dumps(TAGS, indent=0), "\n" + json.dumps(TAGS, indent=2),
    '{"TagSet":\n[\n{"Key": "a", "Value": "b"}\n]}',
])
def test_json_need_not_be_indented(value: str) -> None:
    sections = declared(f"[bucket b]\ntags = {value}\nquota = 1G\n[key one]")
    assert (json.loads(sections["b"]["tags"]), sections["b"]["quota"], sections["one"]) == (TAGS, "1G", {})


@pytest.mark.parametrize("value", ["営業\u3000部", "a\xa0b", "👩\u200d💻", "می\u200cشود", "a\tb"])
def test_a_tag_takes_what_s3_takes(value: str) -> None:
    bucket = DeclaredBucket(BucketInfo("b", 0, 1), lambda _: None, ())
    text = json.dumps({"TagSet": [{"Key": value, "Value": value}]}, ensure_ascii=False)
    bucket.set("tags", declared(f"[bucket b]\ntags = {text}")["b"]["tags"])
    assert bucket.bucket.tags == {value: value}
    with pytest.raises(errors.UsageError):
        bucket.set("tags", json.dumps({"TagSet": [{"Key": "a", "Value": "\0"}]}))


def test_a_value_may_contain_the_name_of_another_kind_of_setting() -> None:
    assert declared("[key one]\nname = team=web quota=small") == {"one": {"name": "team=web quota=small"}}


@pytest.mark.parametrize("field", ["name", "prefix"])
def test_a_key_takes_any_space_but_no_control_character(field: str) -> None:
    assert checked_fields({"bucket": "abc", field: "営業\u3000部/"})[field] == printable("営業\u3000部/")
    for char in "\n\t\x1b\x1c\x85\u2028\u202e":
        with pytest.raises(errors.UsageError):
            checked_fields({"bucket": "abc", field: f"a{char}b/"})


def test_apply_keeps_a_stored_policy_that_would_be_refused_today() -> None:
    condition = {"StringEquals": {"s3:ExistingObjectTag/keep": "yes"}}
    text = policy(statement("Deny", "DeleteObject", "b/*", Principal="*", Condition=condition))
    assert not DeclaredBucket(BucketInfo("b", 0, 1).replace(policy=text), lambda _: None, ()).set("policy", text)
    with pytest.raises(errors.UsageError, match="does not apply"):
        DeclaredBucket(BucketInfo("b", 0, 1), lambda _: None, ()).set("policy", text)
