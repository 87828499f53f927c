"""What needs no login, and requests that stay open while their credential ends."""

import http.client as http_client
import json

import gevent
import pytest
from werkzeug.wrappers import Request

from devtools.harness.s3 import send
from devtools.harness.sessions import Caller
from devtools.sim.machines import S3_PORT
from p2pfs.gateway.common.token_auth import is_from_this_machine
from tests.sim.nodes.access import HTTP_PORT, SECRET, http, log_in, new_key, three_nodes
from tests.sim.nodes.buckets import get, put

OWNERSHIP = b"<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule></OwnershipControls>"


def bearer(machine):
    token = machine.ask("token", role="admin", expires_s=3600)
    return token.id, {"Authorization": f"Bearer {token.token}"}


def test_a_private_bucket_serves_no_object_with_a_public_acl(folder):
    (a,) = three_nodes(folder, 1)
    _, admin = bearer(a)

    def state():
        bucket = json.loads(http(a, "GET", "/api/v1/buckets/bkt", **admin).body)
        return bucket["access"], bucket["is_public"], send(S3_PORT, "GET", "/bkt/open").status

    put(a, "open", headers={"x-amz-acl": "public-read"})
    assert state() == ("private", False, 403)
    assert a.s3("PUT", "/bkt", OWNERSHIP, {"ownershipControls": ""}).status == 200
    assert state() == ("custom", True, 200)
    private = b'{"access": "private", "replace": true}'
    changed = http(a, "PUT", "/api/v1/buckets/bkt/access", private, **admin, **{"Content-Type": "application/json"})
    assert changed.status == 200 and state() == ("private", False, 403)


def test_metrics_are_for_this_machine_and_for_those_who_may_read_everything(folder):
    (a,) = three_nodes(folder, 1)
    a.ask("new_access_key", role="store", bucket="bkt", access_key="limited", secret_key=SECRET)
    remote = http_client.HTTPConnection(a.host.ip, HTTP_PORT)
    remote.request("GET", "/metrics")
    assert remote.getresponse().status == 401
    assert http(a, "GET", "/metrics", Cookie=log_in(a, access_key="limited", secret_key=SECRET)).status == 403
    assert http(a, "GET", "/metrics", **bearer(a)[1]).status == 200


@pytest.mark.parametrize("header", ["X-Forwarded-For", "X-Forwarded-Proto", "X-Forwarded-Host"])
def test_metrics_are_not_for_the_clients_of_a_proxy_on_this_machine(header):
    def is_local(headers):
        return is_from_this_machine(Request.from_values(headers=headers, environ_base={"REMOTE_ADDR": "127.0.0.1"}))

    assert is_local({}) and not is_local({header: "x"})


def held(port, method, path, headers, body, meanwhile):
    connection = http_client.HTTPConnection("127.0.0.1", port)
    connection.request(method, path, body[:1], {**headers, "Content-Length": str(len(body))})
    meanwhile()
    connection.send(body[1:])
    return connection.getresponse().status


@pytest.mark.parametrize(("method", "path"), [("POST", "keys"), ("PUT", "content?path=s3://bkt/late")])
def test_a_held_request_ends_with_its_token(folder, method, path):
    (a,) = three_nodes(folder, 1)
    id, headers = bearer(a)
    headers["Content-Type"] = "application/json"

    def revoke():
        gevent.sleep(1)  # the gateway has admitted the request
        a.ask("revoke", id)

    assert held(HTTP_PORT, method, f"/api/v1/{path}", headers, b'{"role": "admin"}', revoke) == 401
    assert len(a.ask("access_keys")) == 1 and get(a, "late") == 404


@pytest.mark.parametrize(("path", "query"), [("/bkt/late", ""), ("/bkt", "ownershipControls")])
def test_a_held_request_ends_with_its_key(folder, path, query):
    (a,) = three_nodes(folder, 1)
    key = new_key(a)
    headers = Caller(S3_PORT, key, SECRET).sign(S3_PORT, "PUT", path, query={query: ""} if query else {})

    def remove():
        gevent.sleep(1)  # the gateway has admitted the request
        a.ask("remove_access_key", key)

    assert held(S3_PORT, "PUT", f"{path}?{query}", headers, OWNERSHIP, remove) == 403


def test_the_event_stream_ends_with_its_token(folder):
    (a,) = three_nodes(folder, 1)
    id, headers = bearer(a)
    connection = http_client.HTTPConnection("127.0.0.1", HTTP_PORT)
    connection.request("GET", "/events", headers=headers)
    stream = connection.getresponse()
    assert stream.readline().startswith(b"retry")
    a.ask("revoke", id)
    assert stream.read().count(b"event: beat") <= 5
