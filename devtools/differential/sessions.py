"""Compares sessions with MinIO's: the calls of STS, damaged credentials, and each request under each session policy."""

import json
import lzma
import re
from collections.abc import Iterator
from xml.etree import ElementTree

from devtools.differential.known import SESSIONS
from devtools.differential.sequences import DIGESTS, encoded
from devtools.harness.cluster import ROOT
from devtools.harness.s3 import S3Response, send
from devtools.harness.sessions import Caller, lakekeeper_policy, polaris_policy, policy, statement

RECORDING = ROOT / "tests" / "vectors" / "s3" / "minio-sessions.json.xz"
ALL = statement("Allow", "*")
CALLS = {
    "no parameters": {},
    "any role": {"RoleArn": "arn:xxx:xxx:xxx:xxxx", "RoleSessionName": "anything", "ExternalId": "id"},
    **{f"duration {it}": {"DurationSeconds": it} for it in ("899", "900", "604800", "99999999", "soon")},
    "another version": {"Version": "2000-01-01"},
    "another action": {"Action": "GetFederationToken"},
    "GetCallerIdentity": {"Action": "GetCallerIdentity"},
    "managed policy": {"PolicyArns.member.1.arn": "arn:aws:iam::aws:policy/ReadOnlyAccess"},
    "empty policy": {"Policy": ""},
    "policy without statements": {"Policy": policy()},
    "policy that is no JSON": {"Policy": "{"},
    "policy with an unknown action": {"Policy": policy(statement("Deny", "GetObjekt"))},
    "policy with a principal": {"Policy": policy(ALL | {"Principal": "*"})},
    "policy without a version": {"Policy": json.dumps({"Statement": [ALL]})},
    **{f"policy of {it} bytes": {"Policy": policy(ALL | {"Sid": "a" * it})} for it in (1500, 3000, 5000)},
}
POLICIES = {
    "everything": policy(ALL),
    "Lakekeeper": lakekeeper_policy("sessions", "in"),
    "Polaris": polaris_policy("sessions", "in"),
    "reading": policy(statement("Allow", "Get* List*")),
    "writing": policy(statement("Allow", "PutObject", "sessions/i?/*")),
    "an exception": policy(ALL, statement("Deny", "*", "sessions/out/*")),
    "only a Deny": policy(statement("Deny", "DeleteObject")),
    "another bucket": policy(statement("Allow", "*", "other", "other/*")),
    "another address": policy(ALL | {"Condition": {"NotIpAddress": {"aws:SourceIp": "127.0.0.0/8"}}}),
}


def outcomes(port: int) -> dict[str, str]:
    """Return the status and error code of each case."""
    return {name: _outcome(response) for name, response in _responses(Caller(port))}


def unknown_differences(ours: dict[str, str], minio: dict[str, str]) -> list[str]:
    """Describe the differences that known.py does not list."""
    return [
        f"{name}: p2pfs {outcome!r}, MinIO {minio[name]!r}" for name, outcome in ours.items()
        if outcome != minio[name] and not any(
            re.match(it.request, name) and re.fullmatch(it.ours, outcome) and re.fullmatch(it.minio, minio[name])
            for it in SESSIONS
        )
    ]


def record(minio: dict[str, str]) -> None:
    """Save MinIO's outcomes."""
    RECORDING.write_bytes(lzma.compress(json.dumps(minio).encode()))


def recorded() -> dict[str, str]:
    """Load what `record` saved."""
    return dict(json.loads(lzma.decompress(RECORDING.read_bytes())))


def _outcome(response: S3Response) -> str:
    """For new credentials, add the names of their elements."""
    is_session = b"<Credentials>" in response.body
    elements = ElementTree.fromstring(response.body).findall(".//{*}Credentials/*") if is_session else []
    return " ".join([*map(str, response.outcome), *sorted(it.tag.rpartition("}")[2] for it in elements)]).strip()


def _responses(key: Caller) -> Iterator[tuple[str, S3Response]]:
    for path in ("/sessions", "/sessions/in/a", "/sessions/out/a"):
        yield f"PUT {path}", key("PUT", path)
    for name, parameters in CALLS.items():
        yield f"STS, {name}", key.sts(**parameters)
    session = key.assume()
    yield "STS, by a session", session.sts()
    yield "STS, signed for S3", key.sts("s3")
    yield "STS, wrong secret", Caller(key.port, secret="wrong").sts()
    yield "STS, unknown key", Caller(key.port, "unknown").sts()
    for name, token in {"no": "", "a shortened": session.token[:-4], "another": key.assume().token}.items():
        yield f"{name} token", Caller(key.port, session.access, session.secret, token)("GET", "/sessions/in/a")
    yield "the parent's secret", Caller(key.port, session.access, token=session.token)("GET", "/sessions/in/a")
    for title, caller in {"no policy": session, **{it: key.assume(Policy=POLICIES[it]) for it in POLICIES}}.items():
        for name, response in _uses(caller):
            yield f"{name} under {title}", response


def _uses(session: Caller) -> Iterator[tuple[str, S3Response]]:
    yield "ListBuckets", session("GET", "/")
    yield "HeadBucket", session("HEAD", "/sessions")
    for subresource in ("location", "versioning", "uploads"):
        yield f"GET ?{subresource}", session("GET", "/sessions", query={subresource: ""})
    for folder in ("in", "out"):
        old, new = f"/sessions/{folder}/a", f"/sessions/{folder}/new"
        port, url = session.signed_url("GET", old, query={"X-Amz-Security-Token": session.token})
        batch = f"<Delete><Object><Key>{folder}/new</Key></Object></Delete>".encode()
        digest = {"content-md5": encoded(DIGESTS["MD5"](batch))}
        yield from ((f"{name} {folder}", response) for name, response in {
            "ListObjects": session("GET", "/sessions", query={"prefix": f"{folder}/"}),
            "ListObjectVersions": session("GET", "/sessions", query={"prefix": f"{folder}/", "versions": ""}),
            "GetObject": session("GET", old),
            "GetObject presigned": send(port, "GET", url),
            "GetObject missing": session("GET", f"{old}-missing"),
            "GetObjectTagging": session("GET", old, query={"tagging": ""}),
            "PutObject": session("PUT", new),
            "PutObject tagged": session("PUT", new, headers={"x-amz-tagging": "a=b"}),
            "CopyObject from": session("PUT", "/sessions/in/new", headers={"x-amz-copy-source": old}),
            "CreateMultipartUpload": session("POST", new, query={"uploads": ""}),
            "DeleteObject": session("DELETE", new),
            "DeleteObjects": session("POST", "/sessions", batch, {"delete": ""}, digest),
        }.items())
