"""The option `[s3] webhooks`, and its tokens."""

from pathlib import Path
from unittest import mock

import pytest

from devtools.harness.webhook import receiving
from p2pfs import errors
from p2pfs.admin.alerts import Targets
from p2pfs.config import Config, load, merge_reloadable, override_warnings, to_ini
from p2pfs.config.webhooks import ALERT_WEBHOOKS
from p2pfs.setup import minio_variables
from p2pfs.setup.restore_config import RestoredConfig

TOKEN = "very-secret"


def with_webhooks(text: str) -> Config:
    return load(environ={"P2PFS_S3_WEBHOOKS": text})


def test_tokens_are_reloaded_and_never_shown(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text(f"{TOKEN}\r\n")
    text = f"_ https://[::1]:8/a?b=c token_file={token}, Old discard\n c http://c"
    token.chmod(0o644)
    with pytest.raises(errors.ConfigError, match="chmod 600"):
        with_webhooks(text)
    token.chmod(0o600)
    config = with_webhooks(text)
    assert [(it.name, config.token_of(it)) for it in config.s3.webhooks if it.token_file] == [("_", TOKEN)]
    assert TOKEN not in to_ini(config) + repr(config)
    (tmp_path / "node.ini").write_text(to_ini(config))
    assert load(tmp_path / "node.ini", environ={}) == config

    token.write_text("Basic other")
    merged, applied, _ = merge_reloadable(config, with_webhooks(text))
    assert merged.webhook_tokens[0][1].reveal() == "Basic other" and [it.name for it in applied] == ["s3.webhooks"]
    for content in ("", f"{TOKEN}\nX-Other: header"):
        token.write_text(content)
        with pytest.raises(errors.ConfigError, match="one line"):
            with_webhooks(text)


@pytest.mark.parametrize("text", [
    "a", f"http://a/{TOKEN}", "a:b http://a", f"a http://user:{TOKEN}@a", f"a http://a {TOKEN}", "a ftp://a",
    f"a http://a token={TOKEN}", f"a http://a token_file={TOKEN}", "a http://a:99999", "a http://", "a http://a/ü",
    "a http://a/,http://b", f"a http://a/,token_file={TOKEN}",
    "a http://a..b", "a http://a, a http://b", "a http://a ca_file=/ca.pem", "a https://a ca_file=/absent/ca.pem",
])
def test_mistakes_are_refused_without_quoting_a_token(text: str) -> None:
    with pytest.raises(errors.ConfigError) as raised:
        with_webhooks(text)
    assert TOKEN not in str(raised.value)


def test_a_warning_omits_the_path_and_query_of_a_url(tmp_path: Path) -> None:
    (tmp_path / "node.ini").write_text(f"[s3]\nwebhooks = a https://a:1/{TOKEN}, b discard\n")
    line, = override_warnings(str(tmp_path / "node.ini"), environ={"P2PFS_S3_WEBHOOKS": f"a http://b?code={TOKEN}"})
    assert TOKEN not in line and "a https://a:1/..., b discard is overridden" in line


def test_minios_variables(tmp_path: Path) -> None:
    environ = {f"MINIO_NOTIFY_WEBHOOK_{name}": value for name, value in {
        "ENABLE": '"on"', "ENDPOINT": "http://a/b,c", "ENABLE_OFF": "off", "ENDPOINT_OFF": "http://off",
        "ENABLE_My_hook": "on", "ENDPOINT_My_hook": "https://b", "AUTH_TOKEN_My_hook": TOKEN,
    }.items()}
    assert not minio_variables.pop_webhooks(environ | {"P2PFS_S3_WEBHOOKS": ""})
    with pytest.raises(errors.ConfigError, match="MINIO_NOTIFY_WEBHOOK_ENDPOINT_NEW"):
        minio_variables.pop_webhooks(environ | {"MINIO_NOTIFY_WEBHOOK_ENABLE_NEW": "on"})
    minio_variables.configure_webhooks(minio_variables.pop_webhooks(environ), str(tmp_path), environ)
    config = load(environ=environ)
    assert [it[:2] for it in config.s3.webhooks] == [("_", "http://a/b%2Cc"), ("My_hook", "https://b")]
    assert [(it.name, config.token_of(it)) for it in config.s3.webhooks if it.token_file] == [("My_hook", TOKEN)]
    assert TOKEN not in str(environ)


@pytest.mark.parametrize(("text", "urls"), [
    ("ntfy https://a/t?tags=a,b", ["https://a/t?tags=a,b"]),
    ("ntfy https://a/t?tags=a,json\nslack https://b/x,y,json http://c,",
     ["https://a/t?tags=a,json", "https://b/x,y", "http://c"]),
    ('["slack https://a/1","slack https://a/2"]', ["https://a/1", "https://a/2"]),
])
def test_urls_with_commas_and_several_alert_targets_of_one_format(tmp_path: Path, text: str, urls: list[str]) -> None:
    config = load(environ={"P2PFS_ALERTS_WEBHOOKS": text})
    assert [it.url for it in config.alerts.webhooks] == urls
    (tmp_path / "node.ini").write_text(to_ini(config))
    assert load(tmp_path / "node.ini", environ={}) == config


def test_each_slack_webhook_gets_the_alert() -> None:
    with receiving() as first, receiving() as second:
        targets = Targets(load(environ={"P2PFS_ALERTS_WEBHOOKS": f"slack {first.url}, slack {second.url}"}))
        alert = mock.Mock(title="title", text="text")
        assert {it: targets.deliver(it, alert) for it in targets.names} == {"slack": "", "slack-2": ""}
        assert first.messages == second.messages == [{"text": "title\ntext"}]


def test_restore_keeps_the_token_of_each_alert_target(tmp_path: Path) -> None:
    text = "ntfy http://a/1 token_file=/gone/1, ntfy http://a/2 token_file=/gone/2"
    kit = mock.Mock(settings={"alerts.webhooks": text}, files={"/gone/1": b"1", "/gone/2": b"2"}, secrets=[])
    restored = RestoredConfig(tmp_path, [], [], kit, [])
    webhooks = ALERT_WEBHOOKS.parse(restored._settings["alerts.webhooks"])
    assert [restored._files[it.token_file] for it in webhooks if it.token_file] == [b"1", b"2"]
