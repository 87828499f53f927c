"""The section `[oidc]`, in files and environment variables."""

from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.config import Config, load, to_ini
from p2pfs.config.oidc import CONSOLE_RULES, Rule

PROVIDERS = 'corp issuer=https://id.test/ client_id=a secret_file="/a b" scopes="a b", k8s issuer=k8s jwks_file=/k'
FIRST, SECOND = 'corp group="cn=Büro #1, dc=a" role=admin', "corp email=o'neil@* key=photos lifetime=1h"


def with_variables(**options: str) -> Config:
    options = {"providers": PROVIDERS} | options
    return load(environ={f"P2PFS_OIDC_{name.upper()}": text for name, text in options.items()})


@pytest.mark.parametrize("text", [
    f"{FIRST},{SECOND}", f"\n{FIRST},\n\n{SECOND},\n", f"{FIRST}\r\n{SECOND}\r", f"'{FIRST}, {SECOND}'",
    f'"{FIRST}, {SECOND}"', f"- {FIRST}\n- {SECOND}", f"{FIRST}, \\\n{SECOND}",
    f"{FIRST}\n" + SECOND.replace(" ", "\n\t"),
])
def test_spellings_and_round_trip(text: str, tmp_path: Path) -> None:
    config, file = with_variables(console_rules=text, s3_rules='""'), tmp_path / "node.ini"
    assert config.oidc.console_rules == (
        Rule("corp", group="cn=Büro #1, dc=a", role="admin"),
        Rule("corp", email="o'neil@*", key="photos", lifetime="1h"),
    )
    indented = text.replace("\n", "\r\n# a comment\r\n  ")
    for content in (f"[oidc]\r\nproviders = {PROVIDERS}\r\nconsole_rules = {indented}\r\n", to_ini(config)):
        file.write_bytes(content.encode())
        assert load(file, environ={}) == config


def test_the_console_url_is_written_as_browsers_do() -> None:
    assert with_variables(console_url="HTTPS://Files.test:443/").oidc.console_url == "https://files.test"


@pytest.mark.parametrize(("option", "text", "cause"), [
    ("providers", "a issuer=https://a client_secret=hidden", "unknown field"), ("providers", "a issuer=a.test", "URL"),
    ("providers", "a issuer=https://a/.well-known/openid-configuration", "without /.well-known"),
    ("providers", "a issuer=https://a, b issuer=https://a", "same name or issuer"),
    ("providers", "a issuer=https://a client_id=a scopes=email,hidden", "commas"),
    ("s3_rules", "k8s subject=a key=abc", "audience"), ("s3_rules", "k8s audience=a key=abc", "needs a subject"),
    ("s3_rules", "k8s audience=a subject= group=a key=abc", "value"), ("console_url", "https://a/b", "without a path"),
    ("console_rules", "corp group=a b role=read", "spaces"), ("console_rules", "corp group='a' role=read", "quoted"),
    ("console_rules", 'corp group="a role=read', "not closed"), ("console_rules", f"{SECOND} # all", "comment"),
    ("console_rules", f"{SECOND}\nemail=b key=abc", "needs one"), ("console_rules", f"{SECOND} role=read", "either"),
    ("console_rules", "corp group=a role=root", "admin"), ("console_rules", f"{SECOND[:-2]}8d", "7d"),
    ("console_rules", "k8s group=a role=read", "client_id"), ("console_rules", "x group=a role=read", "not in oidc"),
    pytest.param("console_rules", "corp group=a role=read\n" * 700, "longer", id="too long once written"),
])
def test_mistakes(option: str, text: str, cause: str) -> None:
    with pytest.raises(errors.ConfigError, match=cause) as raised:
        with_variables(**{option: text})
    assert "hidden" not in str(raised.value)


def test_a_group_may_have_any_space() -> None:
    assert CONSOLE_RULES.parse('corp group="営業\u3000部" role=read')[0].group == "営業\u3000部"
