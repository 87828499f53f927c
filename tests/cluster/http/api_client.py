"""A client of the HTTP API."""

import json
import subprocess
from typing import Any

from devtools.harness.cluster import Node
from p2pfs import Client
from tests.cluster.http.http_client import HttpResponse, http_request

MIB = 1024 * 1024


class Api:
    """A client for one node's API, with a token for each role."""

    def __init__(self, node: Node) -> None:
        self.node = node
        with Client(node.control) as client:
            tokens = {role: client.token(role=role, expires_s=3600) for role in ("read", "store", "admin")}
        self.url = f"{tokens['read'].url}api/v1/"
        self.tokens = {role: one.token for role, one in tokens.items()}

    def request(
        self, method: str, path: str, body: bytes | None = None, role: str = "admin", **headers: str
    ) -> HttpResponse:
        return http_request(self.url + path, method, body, Authorization=f"Bearer {self.tokens[role]}", **headers)

    def json(self, method: str, path: str, body: bytes | None = None, status: int = 200, **headers: str) -> Any:
        response = self.request(method, path, body, **headers)
        assert (response.status, response.headers["Content-Type"]) == (status, "application/json"), response.body
        return json.loads(response.body)

    def curl(self, *args: str, role: str = "store", input: bytes = b"") -> tuple[int, bytes]:
        """Run curl and return its exit code and output."""
        header = f"Authorization: Bearer {self.tokens[role]}"
        done = subprocess.run(["curl", "-sS", "-H", header, *args], input=input, capture_output=True, timeout=60)
        return done.returncode, done.stdout

    def names(self) -> set[str]:
        return {pin["name"] for pin in self.json("GET", "pins?limit=1000")["pins"]}
