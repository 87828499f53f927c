"""Which tokens are accepted, where their keys come from, and which rules they meet."""

import hmac
import json
import ssl
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from devtools.harness.certificates import self_signed
from devtools.harness.cluster import free_port
from p2pfs import errors
from p2pfs.config.oidc import Provider, Rule
from p2pfs.gateway.oidc import provider
from p2pfs.gateway.oidc.federation import Federation, Identity
from p2pfs.gateway.oidc.provider import Json, ProviderError
from tests.identity_provider import CLIENT_SECRET, DISCOVERY, MockProvider, base64url, key_set, private_key, providing


def trusting(issuer: str, federation: Federation | None = None, **fields: str) -> Federation:
    federation = federation or Federation()
    rules = [Rule("corp", "s3"), Rule("other", "of-other")]
    federation.configure({"providers": [Provider("corp", issuer, **fields)], "rules": rules})
    return federation


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(provider, "time", clock)
    return clock


@pytest.mark.parametrize("fields", [
    {"key": "RS256"}, {"key": "ES256"}, {"key": "EdDSA"}, {"key": "EdDSA", "header": {}}, {"header": {}},
    {"key": "RS256", "header": {"alg": "PS512"}}, {"aud": ["else", "s3"]}, {"nbf": 20, "iat": 20},
], ids=str)
def test_accepted(idp: MockProvider, fields: Json) -> None:
    odd = [1, {}, {"kty": "oct", "k": "AA"}, {"kty": "RSA", "n": 1, "e": []}, {"kty": "EC", "x": None, "y": 1}]
    idp.documents["/jwks"]["keys"] = odd + key_set("ES256 old", "RS256", "ES256", "EdDSA")["keys"]
    assert trusting(idp.url).identify(idp.token(**fields)).user == "corp/ann"


@pytest.mark.parametrize(("fields", "cause"), [
    *(({"aud": it}, "aud") for it in ("else", "s", "s33", "of-other", (), [1], None)),
    *(({"iss": it}, "issuer") for it in (None, [1], "http")),
    ({"exp": -60}, "expired"), ({"nbf": 120}, "not valid yet"), ({"iat": 120}, "not valid yet"),
    ({"exp": None}, "exp"), ({"iat": None}, "iat"),
    *(({"exp": it}, "invalid") for it in ("never", [1], float("inf"), float("nan"))),
    *(({"sub": it}, "(?i)sub") for it in (None, "", 1)),
    ({"key": "ES256 forged", "header": {"kid": "ES256"}}, "signature"), ({"key": "RS256 short"}, "no usable key"),
], ids=str)
@pytest.mark.filterwarnings("ignore:The RSA key")
def test_refused(idp: MockProvider, fields: Json, cause: str) -> None:
    idp.documents["/jwks"] = key_set("ES256", "RS256 short")
    with pytest.raises(errors.IdentityRefused, match=cause):
        trusting(idp.url).identify(idp.token(**fields))


@pytest.mark.parametrize(("algorithm", "secret"), [("none", ""), ("HS256", "public key"), ("HS256", CLIENT_SECRET)])
def test_only_asymmetric_algorithms(idp: MockProvider, algorithm: str, secret: str) -> None:
    public = private_key("ES256").public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    key = public if secret == "public key" else secret.encode()
    idp.documents["/jwks"]["keys"].append({"kty": "oct", "k": base64url(key)})
    signed = f"{base64url(json.dumps({'alg': algorithm}).encode())}.{idp.token().split('.')[1]}"
    with pytest.raises(errors.IdentityRefused, match="algorithm"):
        trusting(idp.url).identify(f"{signed}.{base64url(key and hmac.digest(key, signed.encode(), 'sha256'))}")


def test_the_final_slash_of_an_issuer_counts(idp: MockProvider) -> None:
    slashed = f"{idp.url}/"
    for configured, claimed in ((idp.url, slashed), (slashed, idp.url), (slashed, slashed)):
        with pytest.raises((errors.IdentityRefused, ProviderError), match="final slash"):
            trusting(configured).identify(idp.token(iss=claimed))
    idp.documents[DISCOVERY]["issuer"] = slashed
    assert trusting(slashed).identify(idp.token(iss=slashed))


def test_a_token_cannot_name_its_own_issuer_or_keys(idp: MockProvider) -> None:
    with providing() as stranger:
        keys = stranger.documents["/jwks"] = key_set("EdDSA")
        header = {"jku": f"{stranger.url}/jwks", "jwk": keys["keys"][0]}
        for issuer in (stranger, idp):
            with pytest.raises(errors.IdentityRefused):
                trusting(idp.url).identify(issuer.token("EdDSA", header))
        assert not stranger.requests


def test_rotation_with_bounded_fetches(idp: MockProvider, clock: SimpleNamespace) -> None:
    identify = trusting(idp.url).identify
    for number in range(10):
        with pytest.raises(errors.IdentityRefused):
            identify(idp.token(header={"kid": str(number)}))
    idp.documents["/jwks"] = key_set("ES256", "EdDSA")
    clock.now += provider.RETRY_S
    assert identify(idp.token()) and idp.requests == [DISCOVERY, "/jwks"]
    assert identify(idp.token("EdDSA"))
    idp.documents["/jwks"] = key_set("EdDSA")
    clock.now += provider.REFRESH_S
    with pytest.raises(errors.IdentityRefused):
        identify(idp.token())


def test_a_provider_starts_late_and_goes_down(idp: MockProvider, clock: SimpleNamespace) -> None:
    url = f"http://127.0.0.1:{(port := free_port())}"
    federation, token = trusting(url), idp.token(iss=url)
    with pytest.raises(ProviderError, match=f"corp: no answer from {url}.*refused"):
        federation.identify(token)
    clock.now += provider.RETRY_S
    with providing(port):
        assert federation.identify(token)
    clock.now += provider.REFRESH_S
    assert trusting(url, federation).identify(token)  # also after a reload
    clock.now += provider.MAX_STALE_S
    with pytest.raises(ProviderError, match="refused"):
        federation.identify(token)


def test_only_one_caller_waits_for_a_refresh(clock: SimpleNamespace) -> None:
    document: provider._Document = provider._Document(lambda: {"meanwhile": document.get()} if clock.now else {"a": 1})
    document.get()
    clock.now += provider.REFRESH_S
    assert document.get() == {"meanwhile": {"a": 1}}


@pytest.mark.parametrize(("path", "answer", "cause"), [
    (DISCOVERY, 302, "status 302"), (DISCOVERY, "<html>", "not a JSON object"), ("/jwks", 401, "jwks .* status 401"),
    ("/jwks", {"keys": {}}, "not a key set"), ("/jwks", {"keys": ["a" * provider.MAX_BYTES]}, "at most"),
])
def test_a_bad_answer_is_named(idp: MockProvider, path: str, answer: object, cause: str) -> None:
    idp.documents[path] = answer
    with pytest.raises(ProviderError, match=cause):
        trusting(idp.url).identify(idp.token())


def test_a_jwks_file_is_read_again_on_a_reload(idp: MockProvider, tmp_path: Path) -> None:
    (file := tmp_path / "jwks").write_text(json.dumps(key_set("ES256")))
    federation = trusting(idp.url, jwks_file=str(file))
    assert federation.identify(idp.token()) and not idp.requests
    file.unlink()
    with pytest.raises(ProviderError, match="cannot read the jwks_file"):
        trusting(idp.url, federation, jwks_file=str(file)).identify(idp.token())


def test_a_private_ca(idp: MockProvider, tmp_path: Path) -> None:
    cert, key = map(str, self_signed(tmp_path))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    with providing(context=context) as secure:
        assert trusting(secure.url, ca_file=cert).identify(secure.token())
        secure.documents[DISCOVERY]["jwks_uri"] = f"{idp.url}/jwks"
        for ca_file, cause in (("", "not trusted"), (key, "ca_file"), (f"{key}x", "No such file"), (cert, "not https")):
            with pytest.raises(ProviderError, match=cause):
                trusting(secure.url, ca_file=ca_file).identify(secure.token())


@pytest.mark.parametrize(("conditions", "claims", "is_met"), [
    ({"subject": "ns:*"}, {"sub": "ns:pod"}, True), ({"subject": "ns:pod"}, {"sub": "ns:pod2"}, False),
    ({"provider": "other"}, {}, False), ({"audience": "s3"}, {"aud": "s33"}, False),
    ({"group": "ops"}, {"realm": {"roles": [1, "ops"]}}, True), ({"group": "ops"}, {"realm.roles": "ops"}, True),
    ({"group": "ops"}, {"realm": {"roles": "devops"}}, False), ({"group": "ops"}, {"groups": ["ops"]}, False),
    ({"group": "ops", "subject": "bob"}, {"realm.roles": "ops", "sub": "ann"}, False),
    ({"email": "*@k.test"}, {"email": "A@K.test", "email_verified": True}, True),
    ({"email": "*@k.test"}, {"email": "a@\u212a.test", "email_verified": True}, False),
    *(({"email": "*"}, {"email": "a@k.test", "email_verified": it}, False) for it in (False, "false", None)),
])
def test_rules(conditions: Json, claims: Json, is_met: bool) -> None:
    identity = Identity(Provider("corp", groups_claim="realm.roles"), claims)
    assert identity.meets(Rule("corp")._replace(**conditions)) == is_met


@pytest.mark.parametrize("claims", [{}, {"email_verified": False}])
def test_a_refusal_explains_an_unverified_address(claims: Json) -> None:
    identity = Identity(Provider("corp"), {"sub": "s" * 255, "email": "a@k.test", **claims})
    with pytest.raises(errors.Forbidden, match=r"email_verified.*subject= or group="):
        identity.first_rule([Rule("corp", email="*@k.test")], "here")
    with pytest.raises(errors.Forbidden) as raised:
        identity.first_rule([Rule("corp", group="a"), Rule("other", email="*")], "here")
    assert "email_verified" not in str(raised.value)
