"""A small OpenID provider on loopback, which tests can make misbehave."""

import base64
import contextlib
import functools
import hashlib
import json
import secrets
import ssl
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, unquote_plus, urlsplit

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

CLIENT, CLIENT_SECRET = "console", "a secret:with+signs/that%need escapes"
DISCOVERY = "/.well-known/openid-configuration"
Json = dict[str, Any]


@functools.cache
def private_key(name: str) -> Any:
    """Return the key of this name, which begins with its algorithm."""
    if name.startswith("RS"):
        return rsa.generate_private_key(65537, 1024 if "short" in name else 2048)
    return ec.generate_private_key(ec.SECP256R1()) if name.startswith("ES") else ed25519.Ed25519PrivateKey.generate()


def key_set(*names: str) -> Json:
    return {"keys": [
        jwt.get_algorithm_by_name(it[:5]).to_jwk(private_key(it).public_key(), True) | {"kid": it} for it in names
    ]}


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class MockProvider(ThreadingHTTPServer):
    def __init__(self, port: int, context: ssl.SSLContext | None) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        if context is not None:
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if context else 'http'}://127.0.0.1:{self.server_port}"
        self.requests: list[str] = []
        self.answering = threading.Event()
        """Requests hang while it is clear."""
        self.answering.set()
        self.documents: dict[str, Any] = {"/jwks": key_set("ES256"), "/userinfo": {"sub": "ann"}, DISCOVERY: {
            "issuer": self.url, "jwks_uri": f"{self.url}/jwks",
            **{f"{it}_endpoint": f"{self.url}/{it}" for it in ("authorization", "token", "userinfo")},
        }}
        """The answer for each path: JSON, or a status."""
        self.client_secret = CLIENT_SECRET
        self._codes: dict[str, tuple[Json, str]] = {}

    def token(self, key: str = "ES256", header: Json | None = None, **claims: Any) -> str:
        """Sign a token. Times that are integers count from now, and None omits a claim."""
        claims = {"iss": self.url, "aud": "s3", "sub": "ann", "iat": 0, "exp": 600, **claims}
        claims |= {it: int(time.time()) + claims[it] for it in ("iat", "nbf", "exp") if isinstance(claims.get(it), int)}
        payload = json.dumps({name: value for name, value in claims.items() if value is not None}).encode()
        signer = jwt.Key.load(private_key(key), (header or {}).get("alg", key[:5]))
        return jwt.PyJWS().encode(payload, signer, headers={"kid": key} if header is None else header)

    def authorize(self, url: str, **claims: Any) -> dict[str, str]:
        """Log someone in at an authorization URL, and return the query of the redirect."""
        asked, code = dict(parse_qsl(urlsplit(url).query)), secrets.token_hex()
        assert (asked["response_type"], asked["code_challenge_method"]) == ("code", "S256")
        self._codes[code] = asked, self.token(**{"aud": asked["client_id"], "nonce": asked["nonce"], **claims})
        return {"code": code, "state": asked["state"]}

    def redeem(self, form: dict[str, str], authorization: str) -> Json:
        client = [form.get("client_id"), form.get("client_secret", "")]
        if "token_endpoint_auth_methods_supported" not in self.documents[DISCOVERY]:
            client = [*map(unquote_plus, base64.b64decode(authorization.removeprefix("Basic ")).decode().split(":"))]
        if client != [CLIENT, self.client_secret]:
            return {"error": "invalid_client"}
        asked, token = self._codes.pop(form["code"], ({}, ""))
        challenge = base64url(hashlib.sha256(form["code_verifier"].encode()).digest())
        if (challenge, form["redirect_uri"]) != (asked.get("code_challenge"), asked.get("redirect_uri")):
            return {"error": "invalid_grant"}
        assert 43 <= len(form["code_verifier"]) <= 128 and form["code_verifier"] not in asked.values()
        return {"id_token": token, "access_token": "opaque"}


class _Handler(BaseHTTPRequestHandler):
    server: MockProvider

    def do_GET(self) -> None:
        self.server.requests.append(self.path)
        self.server.answering.wait(30)
        document = self.server.documents.get(self.path, 404)
        self._send(document if isinstance(document, int) else 200, document)

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        document = self.server.redeem(form, self.headers.get("Authorization", ""))
        self._send(400 if "error" in document else 200, document)

    def _send(self, status: int, document: Any) -> None:
        body = json.dumps(document).encode()
        with contextlib.suppress(OSError):  # the client has given up
            self.wfile.write(b"HTTP/1.0 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body))


@contextlib.contextmanager
def providing(port: int = 0, context: ssl.SSLContext | None = None) -> Iterator[MockProvider]:
    with MockProvider(port, context) as provider:
        threading.Thread(target=provider.serve_forever, args=(0.005,), daemon=True).start()
        try:
            yield provider
        finally:
            provider.answering.set()
            provider.shutdown()
