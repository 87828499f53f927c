"""Tests `p2pfs-node init` and `join` without a cluster: the files they write, their errors, and the join response."""

import contextlib
import dataclasses
import json
import os
import re
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import config, errors
from p2pfs.access.node_identity import Identity, warn_if_id_unset
from p2pfs.access.verbs import JoinResponse
from p2pfs.base import ini
from p2pfs.protocol.invitation import InvitationToken, format_token
from p2pfs.protocol.wire import decode_body
from p2pfs.setup import node_files, s3_quickstart
from p2pfs.setup.init import init
from p2pfs.setup.join import _listen_address, checked_response, join

SECRET = "s" * 40
EXPIRES = 1_800_000_000
TOKEN = InvitationToken("127.0.0.1:1", "0" * 32, EXPIRES, bytes(16))
GOOD = {"secrets": [SECRET, "t" * 40], "seeds": ["10.0.0.1:4801"], "options": {"cluster.replicas": "2"}}


def parse_join_response(body):
    return checked_response(decode_body(JoinResponse, body))


@pytest.fixture(autouse=True)
def plain_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("P2PFS_"):
            monkeypatch.delenv(name)


# --- init ------------------------------------------------------------------------------------------------

def test_init_writes_a_configuration_that_can_be_used(tmp_path: Path) -> None:
    file = tmp_path / "new" / "node.ini"
    lines = init(str(file), [f"node.data_dir={tmp_path / 'data'}", "node.listen=10.0.0.1:4801", "node.zone=r1"])
    loaded = config.load(file, [], {})
    assert (loaded.node.listen, loaded.node.zone, len(loaded.secrets)) == ("10.0.0.1:4801", "r1", 1)
    assert loaded.cluster.secret_file == tmp_path / "new" / "secret"
    assert loaded.s3.master_key_file == tmp_path / "new" / "keys" / "master-keys"
    assert stat.S_IMODE((tmp_path / "new" / "keys").stat().st_mode) == 0o700
    assert file.read_text() == config.to_ini(loaded)
    for path in (file, tmp_path / "new" / "secret", tmp_path / "data" / "identity.pem"):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert loaded.secrets[0].reveal() not in "\n".join(lines)
    assert "  p2pfs-node join" in lines and sum(line.startswith("  p2pfs-join-") for line in lines) == 1


@pytest.mark.parametrize(("options", "answer", "served"), [
    ([], "", "S3 at 10.0.0.1:4881 and share links at 10.0.0.1:4883, with HTTPS"),
    (["gateway.auto_https=off"], "y", "S3 at 10.0.0.1:4881 and share links at 10.0.0.1:4883, with plain HTTP"),
    (["s3.listen=:9000"], "n", "S3 at 0.0.0.0:9000, with HTTPS"),
    ([], None, ""),
    (["node.listen=127.0.0.1:4801"], "y", ""),
])
def test_init_offers_s3_and_links(tmp_path: Path, monkeypatch, options: list[str], answer: str, served: str) -> None:
    monkeypatch.setattr("p2pfs.setup.listen_addresses.is_terminal", lambda: answer is not None)
    monkeypatch.setattr("builtins.input", lambda _: answer)
    lines = init(str(tmp_path / "node.ini"), [f"node.data_dir={tmp_path}/data", "node.listen=10.0.0.1:4801", *options])
    assert [it for it in lines if it.startswith("It serves")] == [f"It serves {served}."] * bool(served)
    loaded = config.load(tmp_path / "node.ini", environ={})
    assert (loaded.scheme(loaded.s3.listen) == "https") == served.endswith("HTTPS")


def test_init_without_a_current_folder_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    with pytest.raises(errors.UsageError, match="the current directory was removed"):
        init("node.ini", [])


def test_init_reuses_existing_secret(tmp_path: Path) -> None:
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text(f"{SECRET}\n")
    init(str(tmp_path / "node.ini"), [f"node.data_dir={tmp_path / 'data'}"])
    assert config.load(tmp_path / "node.ini", [], {}).secrets[0].reveal() == SECRET


def test_cluster_created_with_quoted_secret_keeps_its_id(tmp_path: Path) -> None:
    written = config.Secret(f'"{"0f" * 32}"')
    now = config.load(None, [f"cluster.secret={written.reveal()}"], {})
    # as an older node reads it, with the quotes
    before = Identity(tmp_path, dataclasses.replace(now, secrets=(written,)))
    assert len(now.secrets) == 2
    assert Identity(tmp_path, now).clusters[0] == before.clusters[0]
    (tmp_path / "cluster").unlink()
    assert Identity(tmp_path, now).clusters == Identity(tmp_path, now).clusters != before.clusters


def test_separate_disk_prompts_to_set_node_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    real_stat = os.stat
    monkeypatch.setattr(os, "stat", lambda path: real_stat("/proc" if path == tmp_path else path))
    for id in ("n1", ""):
        warn_if_id_unset(config.load(None, [f"node.data_dir={tmp_path}", f"node.id={id}"], {}), "n1")
    monkeypatch.setattr(os, "stat", lambda path: real_stat("/"))
    warn_if_id_unset(config.load(None, [f"node.data_dir={tmp_path}"], {}), "n1")
    assert caplog.text.count("set `id = n1` under [node]") == 1


def test_interrupted_init_can_be_rerun(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    words = str(tmp_path / "node.ini"), [f"node.data_dir={tmp_path / 'data'}"]
    write, calls = node_files.write_atomically, []

    def fail_once(path: Path, data: bytes) -> None:
        if Path(path).name == "node.ini" and not calls:
            calls.append(path)
            raise errors.NoSpace("full")
        write(path, data)

    monkeypatch.setattr(node_files, "write_atomically", fail_once)
    with pytest.raises(errors.NoSpace):
        init(*words)
    secret = (tmp_path / "secret").read_bytes()
    init(*words)
    assert (tmp_path / "secret").read_bytes() == secret


def test_init_without_a_known_port_prints_no_token(tmp_path: Path) -> None:
    lines = init(str(tmp_path / "node.ini"), [f"node.data_dir={tmp_path / 'data'}", "node.listen=127.0.0.1:0"])
    assert not any("p2pfs-join-" in line or "p2pfs-node join" in line for line in lines)


# --- join ------------------------------------------------------------------------------------------------

def test_token_expiry_is_checked_before_connecting(tmp_path: Path) -> None:
    path = str(tmp_path / "node.ini")
    for late_s, says in ((0, "0 ms ago"), (7200, "2 h ago by this machine's clock")):
        with pytest.raises(errors.Refused, match=says):
            join(format_token(TOKEN), path, [], lambda late_s=late_s: EXPIRES + late_s)  # type: ignore[misc]
    with pytest.raises(errors.Unreachable):  # nothing listens on port 1
        join(format_token(TOKEN), path, [f"node.data_dir={tmp_path / 'data'}"], lambda: EXPIRES - 1.0)
    assert not (tmp_path / "node.ini").exists()
    assert not (tmp_path / "secret").exists()


def test_default_listen_address_follows_route(monkeypatch: pytest.MonkeyPatch) -> None:
    assert _listen_address(TOKEN, is_part_time=False) == "127.0.0.1:4801"
    assert _listen_address(TOKEN, is_part_time=True) == "127.0.0.1:4801"
    assert _listen_address(TOKEN._replace(address="localhost:5"), False) in ("127.0.0.1:4801", "[::1]:4801")
    with pytest.raises(errors.Unreachable):
        _listen_address(TOKEN._replace(address="there-is-no-such-host.invalid:5"), False)
    monkeypatch.setattr("p2pfs.setup.join.host_towards", lambda address: "10.0.0.2")
    assert _listen_address(TOKEN, is_part_time=False) == "10.0.0.2:4801"
    assert _listen_address(TOKEN, is_part_time=True) == "0.0.0.0:4801"
    monkeypatch.setenv("P2PFS_NODE_LISTEN", "10.0.0.2:4900")
    assert _listen_address(TOKEN, is_part_time=True) == "10.0.0.2:4900"


# --- the join response -----------------------------------------------------------------------------------

def test_valid_join_response() -> None:
    later = {"options": GOOD["options"] | {"of.later": "1"}, "of_later": 1}
    assert parse_join_response(json.dumps(GOOD | later).encode()) == JoinResponse(
        GOOD["secrets"], GOOD["seeds"], {"cluster.replicas": 2}
    )


@pytest.mark.parametrize("wrong", [
    {"secrets": []}, {"secrets": ["short"]}, {"secrets": SECRET}, {"secrets": [SECRET] * 9}, {"secrets": [1]},
    {"secrets": [f"{SECRET}\nsecret"]}, {"seeds": []}, {"seeds": ["nowhere"]}, {"seeds": ["a:1\n[node]"]},
    {"seeds": ["a:1"] * 17}, {"options": []}, {"options": {"cluster.replicas": "-1"}},
    {"options": {"storage.chunker": "fixed-1MiB\n[cluster]\nsecret=x"}}, {"options": {"cluster.replicas": None}},
])
def test_malformed_join_response_is_not_echoed(wrong: dict[str, Any]) -> None:
    with pytest.raises(errors.ProtocolError) as refused:
        parse_join_response(json.dumps(GOOD | wrong).encode())
    assert SECRET not in str(refused.value)


TEXTS = st.text() | st.sampled_from([SECRET, "10.0.0.1:4801", "2", "cluster.replicas", "storage.hash"])
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | TEXTS,
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(TEXTS, inner, max_size=5),
)


@pytest.mark.trouble
@given(st.binary() | st.fixed_dictionaries(dict.fromkeys(GOOD, JSON)).map(lambda row: json.dumps(row).encode()))
def test_any_join_response_is_parsed_or_rejected(body: bytes) -> None:
    with contextlib.suppress(errors.ProtocolError):
        assert parse_join_response(body).secrets


def test_join_response_cannot_inject_config(tmp_path: Path) -> None:
    # Each parsed value is written through its option's type, so it reads back as a single value.
    welcome = parse_join_response(json.dumps(GOOD).encode())
    site = node_files.NodeFiles(str(tmp_path / "node.ini"), [f"node.data_dir={tmp_path / 'data'}"])
    with site.locked():
        site.write(welcome.secrets, [f"cluster.seeds={','.join(welcome.seeds)}", "cluster.replicas=2"])
    loaded = config.load(tmp_path / "node.ini", [], {})
    assert [secret.reveal() for secret in loaded.secrets] == GOOD["secrets"]
    assert (loaded.cluster.seeds, loaded.cluster.replicas) == (("10.0.0.1:4801",), 2)


@pytest.mark.parametrize("make", [init, lambda path, options: join(format_token(TOKEN), path, options, lambda: 0.0)])
def test_secret_options_are_rejected(make: Callable[[str, list[str]], object], tmp_path: Path) -> None:
    for option in (f"cluster.secret={SECRET}", f"cluster.secret:{SECRET}", "cluster.secret_file=x", "cluster.tls_ca=x"):
        with pytest.raises(errors.ConfigError) as refused:
            make(str(tmp_path / "node.ini"), [f"node.data_dir={tmp_path}", option])
        assert SECRET not in str(refused.value)


# --- paths -----------------------------------------------------------------------------------------------

@pytest.mark.parametrize("make", [
    lambda file, options: init(file, options),
    lambda file, options: join(format_token(TOKEN), file, options, now=lambda: EXPIRES - 60.0),
])
@pytest.mark.parametrize("place", ["file", "data"])
def test_inaccessible_directory_is_rejected(
    tmp_path: Path, make: Callable[[str, list[str]], object], place: str
) -> None:
    # Permissions do not stop root, so use a symlink loop instead.
    (tmp_path / "loop").symlink_to("loop")
    paths = {"file": tmp_path / "site", "data": tmp_path / "data"} | {place: tmp_path / "loop"}
    with pytest.raises(errors.Refused, match=re.escape(f"cannot look for {tmp_path}/loop/")):
        make(str(paths["file"] / "node.ini"), [f"node.data_dir={paths['data']}", f"node.control={tmp_path / 'c'}"])
    assert os.listdir(tmp_path) == ["loop"]


@pytest.mark.parametrize("place", ["file", "data"])
def test_non_utf8_path_is_rejected(tmp_path: Path, place: str) -> None:
    odd = os.fsdecode(os.fsencode(tmp_path) + b"/\xff")
    folders = {"file": str(tmp_path / "site"), "data": str(tmp_path / "data")} | {place: odd}
    with pytest.raises(errors.ConfigError, match="valid UTF-8"):
        init(f"{folders['file']}/node.ini", [f"node.data_dir={folders['data']}"])
    assert os.listdir(tmp_path) == []


def test_the_command_to_start_it_can_be_pasted(tmp_path: Path) -> None:
    file = str(tmp_path / "my node" / "node.ini")
    options = [f"node.data_dir={tmp_path / 'my data'}"]
    assert f"  p2pfs-node -c '{file}'" in init(file, options)
    with pytest.raises(errors.Refused, match=re.escape(f"p2pfs-node -c '{file}' starts")):
        init(file, options)


# --- s3 --------------------------------------------------------------------------------------------------

def test_a_folder_becomes_a_node_once(tmp_path: Path) -> None:
    folder = str(tmp_path / "d")
    path = s3_quickstart.ensure_node(folder, ["node.listen=127.0.0.1:4901"])
    loaded = config.load(path, [], {})
    assert (str(loaded.node.data_dir), loaded.node.listen) == (folder, "127.0.0.1:4901")
    assert loaded.gateway.auto_https == "off"
    before = Path(path).read_text()
    assert s3_quickstart.ensure_node(folder, ["node.listen=127.0.0.1:1"]) == path
    assert Path(path).read_text() == before


def test_s3_settings_are_consumed_from_environment() -> None:
    minio = {"MINIO_ROOT_USER": "root", "MINIO_ROOT_PASSWORD": "password"}
    environ = {**minio, "P2PFS_S3_BUCKETS": "one, two-2", "HOME": "/"}
    settings = s3_quickstart.pop_settings(environ)
    assert settings == ("root", "password", {"one": "", "two-2": ""}, {}, [], "") and "password" not in repr(settings)
    assert environ == {"HOME": "/"}
    ours = {"P2PFS_S3_ACCESS_KEY": "mine", "P2PFS_S3_SECRET_KEY": "my-secret", "MINIO_ROOT_USER": "root"}
    assert s3_quickstart.pop_settings(ours).access_key == "mine"
    for wrong in ({"P2PFS_S3_ACCESS_KEY": "mine"}, {"P2PFS_S3_BUCKETS": "Photos"}):
        with pytest.raises(errors.ConfigError):
            s3_quickstart.pop_settings(wrong)


@pytest.mark.parametrize("line", ["{}={}\r", "\ufeff{}={}", "{} = {} ", '{}="{}"\r', "{}='{}'"])
def test_s3_settings_are_read_as_env_files_give_them(line: str) -> None:
    values = {"MINIO_ROOT_USER": "root", "MINIO_ROOT_PASSWORD": "password", "P2PFS_S3_BUCKETS": "one,two"}
    environ = dict(line.format(*item).split("=") for item in values.items())
    ini.trim_variable_names(environ)
    assert s3_quickstart.pop_settings(environ) == ("root", "password", {"one": "", "two": ""}, {}, [], "")
    assert not environ


def test_s3_secret_keeps_its_own_quotes_and_is_checked_first() -> None:
    user = {"MINIO_ROOT_USER": "root"}
    assert s3_quickstart.pop_settings(user | {"MINIO_ROOT_PASSWORD": '"password"'}).secret_key == '"password"'
    with pytest.raises(errors.ConfigError, match="MINIO_ROOT_PASSWORD: a secret key must have 8"):
        s3_quickstart.pop_settings(user | {"MINIO_ROOT_PASSWORD": "short"})


def test_secret_is_shown_only_if_new_or_on_terminal() -> None:
    for is_new, is_terminal in ((True, False), (False, True), (False, False)):
        text = s3_quickstart.format_credentials(
            "http://h:1/", s3_quickstart.S3Credentials("a", "hidden", is_new), is_terminal
        )
        assert text.startswith("AWS_ENDPOINT_URL=http://h:1\nAWS_ACCESS_KEY_ID=a\n")
        assert ("hidden" in text) is (is_new or is_terminal)


@pytest.mark.parametrize(("theirs", "options", "has_https", "is_confirmed", "expected", "said"), [
    ("10.0.0.1:9000", [], False, True, "10.0.0.2:9000", "It serves S3 at 10.0.0.2:9000, with HTTPS"),
    ("0.0.0.0:9000", [], False, True, "0.0.0.0:9000", "The inviting node serves plain HTTP"),
    ("10.0.0.1:9000", [], False, False, None, "[s3] listen = 10.0.0.2:9000"),
    ("10.0.0.1:9000", [], True, True, "10.0.0.2:9000", "tls_cert and tls_key"),
    ("10.0.0.1:9000", ["s3.listen=127.0.0.1:1"], False, True, "127.0.0.1:1", ""),
    ("127.0.0.1:0", [], False, True, None, ""),
])
def test_join_proposes_to_serve_like_the_inviter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, theirs: str, options: list[str], has_https: bool,
    is_confirmed: bool, expected: str | None, said: str,
) -> None:
    sent = json.dumps(GOOD | {"listeners": {"s3.listen": theirs, "gateway.listen": ""}, "has_https": has_https})
    monkeypatch.setattr("p2pfs.setup.join.request_join", lambda *_: parse_join_response(sent.encode()))
    monkeypatch.setattr("p2pfs.setup.listen_addresses.is_terminal", lambda: False)
    monkeypatch.setenv("P2PFS_NODE_LISTEN", "10.0.0.2:4801")
    path, options = str(tmp_path / "node.ini"), [f"node.data_dir={tmp_path / 'data'}", *options]
    text = "\n".join(join(format_token(TOKEN), path, options, lambda: 0.0, is_confirmed))
    assert said in text and ("It serves" in text) == (expected is not None and not config.is_loopback(expected))
    assert config.load(path, environ={}).s3.listen == (expected or config.load(None, environ={}).s3.listen)
