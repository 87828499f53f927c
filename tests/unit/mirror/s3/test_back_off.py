"""Tests retries and the shared back-off, on a virtual clock."""

import heapq
import random
from types import SimpleNamespace

import pytest

from p2pfs import errors
from p2pfs.buckets.rows import BucketInfo
from p2pfs.mirror.omissions import Omissions
from p2pfs.mirror.s3 import http_client
from p2pfs.mirror.s3.bucket_settings import MinioAccount, read_bucket
from p2pfs.mirror.s3.http_client import MAX_THROTTLED, Failed, Server, SharedBackOff, retry_after_s
from p2pfs.mirror.s3.listing import Version
from p2pfs.mirror.s3.source_bucket import SourceBucket

DATE = "Wed, 30 Dec 2026 10:00:00 GMT"


@pytest.mark.trouble
@pytest.mark.parametrize("asked_s", [0, 1])
@pytest.mark.parametrize("limit", [5, 50, 500])
def test_many_requests_settle_below_the_limit_of_a_server(limit: int, asked_s: int) -> None:
    back_off, jitter, latency_s = SharedBackOff(), random.Random(limit).random, 0.02
    events = [(0.0, client, "ask", 0, 0) for client in range(48)]
    tokens, filled_at, served, refused = float(limit), 0.0, 0, 0
    while (event := heapq.heappop(events))[0] < 120:
        now, client, step, pauses, attempts = event
        if step == "send" and pauses == back_off.pauses:
            assert now >= back_off.paused_until - 1e-9 and attempts < MAX_THROTTLED
            tokens, filled_at = min(limit, tokens + limit * (now - filled_at)), now
            step = "served" if tokens >= 1 else "refused"
            tokens -= tokens >= 1
            heapq.heappush(events, (now + latency_s, client, step, pauses, attempts))
            continue
        if step == "served":
            back_off.succeed(now, pauses)
            served, attempts = served + 1, 0
        elif step == "refused":
            back_off.throttle(now, pauses, asked_s, jitter())
            assert back_off.paused_until >= now + asked_s
            refused, attempts = refused + 1, attempts + 1
        heapq.heappush(events, (now + back_off.reserve(now), client, "send", back_off.pauses, attempts))
    assert served > 0.6 * 120 * limit and refused < 48 + served / 20


@pytest.mark.parametrize(("headers", "seconds"), [
    ({"retry-after": "7"}, 7), ({"x-amz-retry-after": "1500"}, 1.5), ({"retry-after": "9" * 12}, 900),
    ({"retry-after": DATE.replace(":00 ", ":30 "), "date": DATE}, 30), ({"retry-after": DATE}, 0),
    ({"retry-after": "-1"}, 0), ({}, 0),
])
def test_retry_after(headers: dict[str, str], seconds: float) -> None:
    assert retry_after_s(headers) == seconds


@pytest.fixture
def server(monkeypatch):
    """A server whose `respond(target)` returns a status, an error code and headers. `sent` has the times."""
    server, clock = Server("http://127.0.0.1:9", {"access_key": "a", "secret_key": "b"}, lambda f, *it: f(*it)), [0.0]
    server.sent = []

    def send(method, target, headers, may_reuse):
        server.sent.append(clock[-1])
        status, code, fields = server.respond(target)
        body = f"<Error><Code>{code}</Code></Error>".encode() if code else b""
        return SimpleNamespace(status=status, headers=fields, read_all=lambda _: body, close=lambda: None)

    time = SimpleNamespace(monotonic=lambda: clock[-1], sleep=lambda it: clock.append(clock[-1] + it))
    monkeypatch.setattr(http_client, "time", time)
    monkeypatch.setattr(server, "_send", send)
    return server


@pytest.mark.parametrize(("status", "code"), [
    (503, "SlowDown"), (503, ""), (429, ""), (400, "Throttling"), (503, "ServiceUnavailable"),
])
def test_throttled_requests_wait_as_long_as_they_are_asked_to(server, status: int, code: str) -> None:
    server.respond = lambda _: (status, code, {"retry-after": "30"}) if len(server.sent) < 6 else (200, "", {})
    server.get("docs")
    assert all(30 <= after - before <= 50 for before, after in zip(server.sent, server.sent[1:], strict=False))


def test_a_long_pause_ends_the_round_and_is_kept(server) -> None:
    server.respond = lambda _: (503, "SlowDown", {"retry-after": "600"})
    for _ in range(2):
        with pytest.raises(errors.Unreachable, match="throttling"):
            server.get("docs")
    assert len(server.sent) == 1


@pytest.mark.parametrize(("status", "code"), [(500, "InternalError"), (400, "RequestTimeout"), (503, "SlowDownRead")])
def test_one_broken_object_is_retried_and_slows_no_other(server, status: int, code: str) -> None:
    server.respond = lambda it: (403, "AccessDenied", {}) if it == "/" else (status, code, {"retry-after": "60"})
    with pytest.raises(Failed, match=code):
        server.get("docs/a")
    assert len(server.sent) == 6 and server.sent[-1] < 2


def test_a_throttled_acl_is_a_failure_and_no_omission(server) -> None:
    server.respond = lambda it: (503, "SlowDown", {}) if "acl" in it else (200, "", {})
    omissions = Omissions()
    with pytest.raises(Failed, match="SlowDown"):
        read_bucket(server, MinioAccount(server), "docs", 1, omissions)
    with pytest.raises(Failed, match="SlowDown"):
        SourceBucket(server, BucketInfo("docs", 0, 1), omissions).inspect(Version("a", "null", 1, "", 0, False))
    assert not omissions.lines()


def test_an_unavailable_object_waits_alone(server) -> None:
    """p2pfs answers so for lost content."""
    server.respond = lambda it: (503, "ServiceUnavailable", {"retry-after": "1"}) if "lost" in it else (200, "", {})
    with pytest.raises(Failed, match="ServiceUnavailable"):
        server.get("docs/lost")
    assert len(server.sent) == 6 and 4 <= server.sent[-1] < 20
    for _ in range(10):
        server.get("docs/intact")
    assert server.sent[-1] == server.sent[4]
