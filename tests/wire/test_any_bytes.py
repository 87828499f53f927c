"""Tests that for any input, a server sends well-formed responses in order, and stays in sync or disconnects."""

import socket

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.net.framed_socket import Stream
from p2pfs.net.server import Server, Session
from p2pfs.net.timeouts import TimeLimits
from p2pfs.net.tls import PeerIdentity
from p2pfs.protocol import rights, wire
from p2pfs.protocol.rights import Right
from p2pfs.protocol.wire import Line
from tests.sockets import read_all, spawn
from tests.wire.verb_groups import ALL, BETWEEN_MEMBERS, READING, STORING

PEERS = {
    "member": PeerIdentity("a" * 32, "member", "a test", rights.MEMBER_RIGHTS),
    "local": PeerIdentity(None, "local", "a test", rights.ROLES["admin"] | Right.LOCAL),
    "guest": PeerIdentity(None, "guest", "a test", rights.GUEST_RIGHTS),
    **{role: PeerIdentity(None, "client", "a test", found) for role, found in rights.CERTIFICATE_ROLES.items()},
}


REFUSED = {"UNPIN": "NOT_FOUND", "IMPORT": "NOT_FOUND", "HAVE": "NO_SPACE"}


def echo(session: Session, line: Line) -> None:
    """Handle any verb by echoing its body and its records up to the outermost END. Three verbs raise errors."""
    if line.verb.name == "HAVE":
        raise errors.NoSpace("before its body was read")
    seen = [line.verb.name.encode(), session.body()]
    if line.verb.name == "IMPORT":
        raise errors.NotFound("before its records were read")
    depth = 1 if line.verb.streams_in else 0
    while depth:
        record = session.next_record()
        depth += {"END": -1, "FILE": 1, "DIR": 1}.get(record.verb.name, 0)
        if record.verb.takes_descriptor:
            session.take_descriptor()
        seen.append(session.record_body(record))
        session.part(b"%d" % depth)
    if line.verb.name == "UNPIN":
        raise errors.NotFound("no such pin")
    session.reply(b"".join(seen)[:1000])


LIMITS = TimeLimits(linger_s=0.2)


def serve(peer: PeerIdentity, sent: bytes) -> bytes:
    """Send these bytes and EOF to a server, and return everything that it responds."""
    server = Server(spawn, LIMITS)
    server.handlers.update(dict.fromkeys(wire.VERBS, echo))
    ours, theirs = socket.socketpair()
    with ours:
        ours.settimeout(10.0)
        ours.sendall(sent)
        ours.shutdown(socket.SHUT_WR)
        server._serve(Stream(theirs, "a test", LIMITS, takes_descriptors=peer.kind == "local"), peer)
        return read_all(ours)


def replies(received: bytes) -> list[str]:
    """Return the kinds of the replies in order, failing if one is malformed."""
    kinds = []
    while received:
        line, end, received = received.partition(b"\r\n")
        assert end, line
        try:
            reply = wire.parse_reply(line)
        except errors.P2pfsError as error:
            assert line.startswith(b"ERR "), line
            kinds.append(error.token)
            continue
        assert len(received) >= reply.length
        received = received[reply.length :]
        kinds.append("OK" if reply.is_last else "PART")
    return kinds


def request(name: str, *words: str, body: bytes = b"") -> bytes:
    verb = wire.VERBS.get(name) or wire.RECORDS[name]
    length = [str(len(body))] if verb.max_body is not None else []
    return " ".join([name, *words, *length]).encode() + b"\r\n" + body


WORDS = st.sampled_from(["a", "-", "0", "7", "%", "%20", "check", "renew", "p2pfs/1", "b", "1" * 20])
REQUESTS = st.builds(
    lambda verb, words, body: request(verb.name, *words[: len(verb.args)], body=body),
    st.sampled_from([*wire.VERBS.values(), *wire.RECORDS.values()]), st.lists(WORDS, min_size=4, max_size=4),
    st.binary(max_size=20),
)
STORES = st.just(
    request("STORE", body=b"{}") + request("PART") + request("PART", body=b"x") + request("END")
)
GARBAGE = st.binary(max_size=40) | st.binary(max_size=20).map(lambda raw: raw + b"\r\n")


@pytest.mark.trouble
@pytest.mark.parametrize("kind", PEERS)
@given(pieces=st.lists(REQUESTS | STORES | GARBAGE, max_size=6))
def test_any_input_gets_well_formed_responses(kind: str, pieces: list[bytes]) -> None:
    kinds = replies(serve(PEERS[kind], b"".join(pieces)))
    assert "INTERNAL" not in kinds
    tokens = [errors.BY_TOKEN.get(token) for token in kinds]
    assert not any(cls is not None and cls.is_fatal for cls in tokens[:-1])


@given(st.lists(st.sampled_from(["STATUS", "PINS", "UNPIN", "STAT", "STORE"]), max_size=8))
def test_every_request_has_its_answer_in_order(names: list[str]) -> None:
    whole: dict[str, bytes] = {
        "STATUS": request("STATUS"), "PINS": request("PINS"), "UNPIN": request("UNPIN", "x"),
        "STAT": request("STAT", "x"), "STORE": request("STORE", body=b"{}") + request("END"),
    }
    kinds = replies(serve(PEERS["local"], b"".join(whole[name] for name in names)))
    assert [kind for kind in kinds if kind != "PART"] == ["NOT_FOUND" if name == "UNPIN" else "OK" for name in names]


def test_unread_body_does_not_desync_next_request() -> None:
    sent = request("HAVE", "check", body=b"STATUS\r\n") + request("STATUS")
    assert replies(serve(PEERS["member"], sent)) == ["NO_SPACE", "OK"]


def test_unread_records_are_not_parsed_as_requests() -> None:
    sent = request("IMPORT", body=b"{}") + request("PART", body=b"STATUS\r\n") + request("END") + request("STATUS")
    assert replies(serve(PEERS["local"], sent)) == ["NOT_FOUND"]


@pytest.mark.parametrize(("kind", "allowed"), [
    ("guest", "JOIN"), ("read", READING), ("store", STORING), ("admin", ALL), ("mirror", "FOLLOW PULL"),
    ("local", f"{ALL} FETCH SEND READPLAIN VERIFYTOKEN ROWS CHANGE UPLOAD WRITEOBJECTS READOBJECTS SENDLEAVES "
              "READLEAVES KEYSECRET ABOUT BROWSE REPIN UNPINS KIT LOGOUT LIMIT"),
    ("member", f"{ALL} {BETWEEN_MEMBERS}"),
])
def test_authorization_of_every_verb_and_role(kind: str, allowed: str) -> None:
    words = {"cid": "bafkreiepinbumzepnoln7co5vea4kf3lcctnqolb3u6bvsellgznymt2uq"}
    for verb in wire.VERBS.values():
        words["mode"] = "run" if verb.name == "GETBLOCKS" else "check"
        sent = request(verb.name, *(words.get(name, "1") for name, _ in verb.args))
        kinds = replies(serve(PEERS[kind], sent + (request("END") if verb.streams_in else b"")))
        expected = REFUSED.get(verb.name, "OK") if verb.name in allowed.split() else "FORBIDDEN"
        assert kinds[-1] == expected, verb.name
