"""The authorization code flow, against a provider that checks PKCE and the client's secret."""

from pathlib import Path
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.config.oidc import Provider, Rule
from p2pfs.gateway.oidc.code_flow import CodeFlow
from p2pfs.gateway.oidc.federation import Identity
from p2pfs.gateway.oidc.provider import Json, ProviderClient, ProviderError
from tests.identity_provider import CLIENT, CLIENT_SECRET, DISCOVERY, MockProvider

RULES = [Rule("corp", group="guests", role="read"), Rule("corp", subject="*", role="store")]


@pytest.fixture
def flow(idp: MockProvider, tmp_path: Path) -> CodeFlow:
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text(f"{CLIENT_SECRET}\r\n")
    settings = Provider("corp", idp.url, CLIENT, str(secret), groups_claim="realm.roles")
    return CodeFlow(ProviderClient(settings), "http://localhost/callback", "random")


def log_in(idp: MockProvider, flow: CodeFlow, **claims: Any) -> Identity:
    return flow.finish(idp.authorize(flow.authorization_url(), **claims), RULES)


@pytest.mark.parametrize("method", ["", "client_secret_post", "none"])
def test_client_authentication(idp: MockProvider, flow: CodeFlow, method: str) -> None:
    if method:
        idp.documents[DISCOVERY]["token_endpoint_auth_methods_supported"] = [method]
    if method == "none":
        idp.client_secret, flow.provider.settings = "", flow.provider.settings._replace(secret_file="")
    assert log_in(idp, flow, aud=[CLIENT, "api"], azp=CLIENT).user == "corp/ann"
    idp.client_secret = "changed"
    with pytest.raises(ProviderError, match="invalid_client"):
        log_in(idp, flow)


def test_the_path_of_a_secret_file_is_not_shown(idp: MockProvider, flow: CodeFlow, tmp_path: Path) -> None:
    (tmp_path / "secret").chmod(0o644)
    for cause in ("chmod 600", "secret file"):
        with pytest.raises(ProviderError, match=cause) as raised:
            log_in(idp, flow)
        assert str(tmp_path) not in str(raised.value)
        (tmp_path / "secret").unlink(missing_ok=True)


@pytest.mark.parametrize(("query", "claims", "cause"), [
    ({"state": "ü"}, {}, "begin again"), ({"state": ""}, {}, "begin again"), ({"iss": "else"}, {}, "issuer"),
    ({"error": "access_denied", "error_description": "No"}, {}, "access_denied: No"),
    ({}, {"nonce": "else"}, "another login"), ({}, {"nonce": None}, "another login"), ({}, {"azp": "else"}, "client"),
    ({}, {"aud": [CLIENT, "else"]}, "client"), ({}, {"aud": "s3"}, "audience"), ({}, {"iss": "http"}, "issuer"),
], ids=str)
def test_refused(idp: MockProvider, flow: CodeFlow, query: Json, claims: Json, cause: str) -> None:
    with pytest.raises(errors.IdentityRefused, match=cause):
        flow.finish(idp.authorize(flow.authorization_url(), **claims) | query, RULES)


def test_the_code_of_another_browser_fails_pkce(idp: MockProvider, flow: CodeFlow) -> None:
    code = idp.authorize(flow._replace(secret="other").authorization_url())["code"]
    with pytest.raises(ProviderError, match="invalid_grant"):
        flow.finish(idp.authorize(flow.authorization_url()) | {"code": code}, RULES)


def test_claims_from_userinfo(idp: MockProvider, flow: CodeFlow) -> None:
    idp.documents["/userinfo"] |= {"realm": {"roles": ["guests"]}, "email": "ann@a.test", "email_verified": True}
    identity = log_in(idp, flow, realm={"name": "a"}, email="unverified@a.test")
    assert (identity.groups, identity.email) == (["guests"], "ann@a.test")
    with pytest.raises(ProviderError, match="another subject"):
        log_in(idp, flow, sub="bob")


def test_a_failed_userinfo_does_not_lead_to_a_later_rule(idp: MockProvider, flow: CodeFlow) -> None:
    idp.documents["/userinfo"] = 500
    assert log_in(idp, flow, realm={"roles": ["ops"]})
    with pytest.raises(ProviderError, match="status 500"):
        log_in(idp, flow)


def test_userinfo_is_optional(idp: MockProvider, flow: CodeFlow) -> None:
    del idp.documents[DISCOVERY]["userinfo_endpoint"]
    assert log_in(idp, flow).first_rule(RULES, "").role == "store"


def test_a_provider_that_advertises_iss_must_send_it(idp: MockProvider, flow: CodeFlow) -> None:
    idp.documents[DISCOVERY]["authorization_response_iss_parameter_supported"] = True
    with pytest.raises(errors.IdentityRefused, match="no iss"):
        log_in(idp, flow)
    assert flow.finish(idp.authorize(flow.authorization_url()) | {"iss": idp.url}, RULES).subject == "ann"
