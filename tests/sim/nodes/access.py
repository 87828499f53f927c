"""Every kind of access, each with a way to use it at a machine and a way to end it."""

import itertools
import json
import time
from collections.abc import Callable
from datetime import UTC, datetime
from http.client import HTTPException
from typing import NamedTuple
from urllib.parse import urlencode

import botocore.auth
import gevent

from devtools.harness.s3 import send
from devtools.harness.sessions import Caller
from devtools.sim.loop import LOOP
from devtools.sim.machines import S3_PORT, Machine
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.s3_formats.access.public_access import public_policy
from tests.sim.nodes.buckets import put, with_bucket
from tests.sim.nodes.clusters import store

HTTP_PORT = 4880
SECRET = "a-secret-of-twenty-chars"
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
JSON = {"Content-Type": "application/json"}
_numbers = itertools.count()


class Access(NamedTuple):
    name: str
    use: Callable[[Machine], object]
    """Returns a response."""
    end: Callable[[Machine], object]
    """Raises, unless the end is acknowledged."""
    tempt: Callable[[Machine], object] = bool
    """Does what could bring it back."""

    def works_at(self, machines):
        """Return those of the machines at which it works. All are asked at the same moment."""
        def works(machine):
            LOOP.process.host = machine.host
            try:
                return self.use(machine).status == 200
            except (OSError, HTTPException):
                return False

        tries = {it.name: gevent.spawn(works, it) for it in machines}
        return [name for name, it in tries.items() if it.get()]


class NotAcknowledged(Exception):
    pass


BY_CID = f"/ipfs/{CID(RAW, multihash(SHA2_256, b'content'))}"
"""The file of `three_nodes`. A node that is cut off would not give it by its name."""


def three_nodes(folder, count=3):
    cluster = with_bucket(folder, [0] * count, objects=1, gateway__listen=f"0.0.0.0:{HTTP_PORT}")
    store(cluster[0], b"content", "file")
    return cluster


def http(machine, method, path, body=b"", **headers):
    LOOP.process.host = machine.host
    return send(HTTP_PORT, method, path, body, {"Origin": f"https://127.0.0.1:{HTTP_PORT}", **headers})


def expect(response, *statuses):
    if response.status not in statuses:
        raise NotAcknowledged(response.status, response.body)
    return response


def new_key(machine, role="admin"):
    return machine.ask("new_access_key", role=role, access_key=f"key-{next(_numbers)}", secret_key=SECRET).access_key


def log_in(machine, **fields):
    response = expect(http(machine, "POST", "/login", urlencode(fields).encode(), **FORM), 303)
    return response.headers["Set-Cookie"].partition(";")[0]


def _reading(caller):
    return lambda machine: caller("GET", "/bkt/key0")


def _removing(key):
    return lambda machine: machine.ask("remove_access_key", key)


def _browsing(cookie):
    return lambda machine: http(machine, "GET", BY_CID, Cookie=cookie)


def _logging_out(cookie):
    return lambda machine: expect(http(machine, "POST", "/logout", Cookie=cookie), 303)


def _visiting(link, path=""):
    return lambda machine: http(machine, "GET", link.path + path)


def _applying(text):
    def apply(machine):
        (path := machine.folder / "apply.ini").write_text(text)
        machine.ask("apply", path)

    return apply


def removed_key(machine):
    key = new_key(machine)
    return Access(key, _reading(Caller(S3_PORT, key, SECRET)), _removing(key))


def narrowed_key(machine):
    key = new_key(machine)
    return Access(key, _reading(Caller(S3_PORT, key, SECRET)), _applying(f"[key {key}]\nbuckets = other\n"))


def presigned_url(machine):
    key = new_key(machine)
    port, target = Caller(S3_PORT, key, SECRET).signed_url("GET", "/bkt/key0", 86400)
    return Access(key, lambda machine: send(port, "GET", target), _removing(key))


def s3_session(machine):
    key = new_key(machine)
    LOOP.process.host = machine.host
    botocore.auth.get_current_datetime = lambda: datetime.fromtimestamp(time.time(), UTC)
    session = Caller(S3_PORT, key, SECRET).assume(DurationSeconds="43200")
    return Access(key, _reading(session), _removing(key))


def bucket_policy(machine):
    machine.ask("create_bucket", name := f"public-{next(_numbers)}")
    expect(machine.s3("PUT", f"/{name}/key", b"content"), 200)
    expect(machine.s3("PUT", f"/{name}", public_policy(name).encode(), {"policy": ""}), 204)
    key, deny = new_key(machine, "read"), public_policy(name).replace("Allow", "Deny").encode()

    def use(machine):
        anonymous = send(S3_PORT, "GET", f"/{name}/key")
        LOOP.process.host = machine.host
        return anonymous if anonymous.status == 200 else Caller(S3_PORT, key, SECRET)("GET", f"/{name}/key")

    return Access(name, use, lambda it: expect(it.s3("PUT", f"/{name}", deny, {"policy": ""}), 204))


def token(machine):
    issued = machine.ask("token", role="read", expires_s=86400)
    return Access(
        issued.id, lambda machine: http(machine, "GET", BY_CID, Authorization=f"Bearer {issued.token}"),
        lambda machine: machine.ask("revoke", issued.id),
    )


def login_of_revoked_token(machine):
    issued = machine.ask("token", role="read", expires_s=86400)
    return Access(issued.id, _browsing(log_in(machine, token=issued.token)), lambda it: it.ask("revoke", issued.id))


def login_by_token(machine):
    cookie = log_in(machine, token=machine.ask("token", role="admin", expires_s=86400).token)
    return Access(cookie[-9:], _browsing(cookie), _logging_out(cookie))


def login_by_key(machine):
    cookie = log_in(machine, access_key=new_key(machine), secret_key=SECRET)
    return Access(cookie[-9:], _browsing(cookie), _logging_out(cookie))


def login_of_removed_key(machine):
    key = new_key(machine)
    return Access(key, _browsing(log_in(machine, access_key=key, secret_key=SECRET)), _removing(key))


def revoked_link(machine):
    link = machine.ask("share", "bkt/key0")
    return Access(link.id, _visiting(link), lambda machine: machine.ask("revoke_share", link.id))


def link_of_removed_key(machine):
    cookie = log_in(machine, access_key=(key := new_key(machine)), secret_key=SECRET)
    made = http(machine, "POST", "/api/v1/shares", b'{"ref": "file"}', Cookie=cookie, **JSON)
    path = json.loads(expect(made, 201).body)["path"]
    return Access(key, lambda machine: http(machine, "GET", path), _removing(key))


def link_to_object(machine, is_folder=False):
    put(machine, key := f"folder-{next(_numbers)}/report.pdf")
    link = machine.ask("share", f"s3://bkt/{key.removesuffix('report.pdf' * is_folder)}")
    return Access(
        key, _visiting(link, "report.pdf" * is_folder), lambda it: expect(it.s3("DELETE", f"/bkt/{key}"), 204),
        lambda it: expect(it.s3("PUT", f"/bkt/{key}", b"another"), 200),
    )


def link_to_folder(machine):
    return link_to_object(machine, is_folder=True)


def link_to_pin(machine):
    store(machine, b"first", name := f"report-{next(_numbers)}.pdf")
    link = machine.ask("share", name)

    def remove(machine):
        new_key(machine)  # this fails in a minority, whose removals of pins reach the others only when it is back
        machine.ask("remove", name)

    return Access(name, _visiting(link), remove, lambda it: store(it, b"another", name))


KINDS = {it.__name__: it for it in (
    removed_key, narrowed_key, presigned_url, s3_session, bucket_policy, token, login_of_revoked_token, login_by_token,
    login_by_key, login_of_removed_key, revoked_link, link_of_removed_key, link_to_object, link_to_folder, link_to_pin,
)}
