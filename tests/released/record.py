"""Records the fixtures for the tests in this directory, using the programs of a release:

    .venv/bin/python -m tests.released.record COMMIT

`COMMIT.tar.xz` is a node with content stored in every supported way. `COMMIT.json` describes that content, and has the
node's responses to commands, clients, HTTP and S3 requests, and members. Its keys and secrets protect nothing. Earlier
recordings have what their versions supported. When a verb between members is retired, its requests are deleted
from them. `record_raft` records the Raft messages between nodes.
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

from devtools.harness.checkout import checkout
from devtools.harness.cluster import Node, clean_environment, free_port
from devtools.harness.s3 import S3Client, S3Response, make_key
from p2pfs.catalog.pins import partition_of
from p2pfs.formats.ipld.cid import CID
from p2pfs.net import tls
from tests.released.talk import ME, READER, NodeSession, content
from tests.sockets import issue_tls_files

HERE = Path(__file__).parent
YEARS = "3650d"
"""A lifetime long enough that nothing in the recording expires."""
STORES = {
    "small": "", "empty": "", "big": "", "tree": "", "wide": "", "cut": "--chunker=fastcdc-256KiB",
    "blake": "--hash=blake3", "copies": "--replicas=1", "by-link": "--encrypt",
    "by-key-file": "--encrypt --key-file=key", "by-passphrase": "--passphrase --passphrase-file=word",
    "by-content": "--convergent --key-file=key", "lasting": f"--expires={YEARS}", "lost": "",
    "notes-1": "--name=notes", "notes-2": "--name=notes",
}
"""The paths to store, with their options."""
PRESERVED = {"kept": "--preserve", "kept-by-link": "--preserve --encrypt"}
"""Like STORES, for trees with preserved modes and times."""
MANY = 12
"""Number of small files stored at once, right before the node is killed."""
OPTIONS = [
    "node.name=node", "node.data_dir=node", "cluster.replicas=1", "cluster.write_quorum=1", "storage.reserve_free=0",
    f"cluster.tombstone_life={YEARS}", "storage.gc_grace=365d", "gateway.auto_https=off",
]
SMALL = "bafkreia4qvxzun7i7fmzscr3u4r52egvs2trvpjplgeht6h6zbxqgov7fi"
HI = "bafkreiepinbumzepnoln7co5vea4kf3lcctnqolb3u6bvsellgznymt2uq"
"""The CID of `hi`, which is not stored."""


def lines(name: str, size: int) -> bytes:
    """Return compressible bytes, because the recording is committed to the repository."""
    return b"".join(b"%s, line %d\n" % (name.encode(), number) for number in range(size // 20))


def request(line: str, body: str | None = None, records: str = "") -> str:
    """Encode a request as it is sent on the wire."""
    return f"{line}\r\n" if body is None else f"{line} {len(body)}\r\n{body}{records}"


SMALL_TEXT = lines("small", 400).decode()
SMALL_LISTING = f"{SMALL} {len(SMALL_TEXT)}"
ALBUM = "DIR album\r\nSMALL a%20b 2\r\nhiLINK newest 5\r\na b\r\nFILE c\r\nPART 3\r\nabcPART 0\r\nEND\r\nEND\r\n"
PIN = {
    "blocks": 1, "cid": SMALL, "created": 1_750_000_000, "name": "told", "origin": "a" * 32, "removed": False,
    "replicas": 1, "sha256": None, "size": 290, "stamp": 1_750_000_000_000 << 16,
}
CALLER = {"id": ME, "name": "caller", "addresses": ["127.0.0.1:1"], "state": "alive", "incarnation": 7}
GOSSIP = json.dumps({"from": CALLER, "rows": []})

MEMBER = [
    request(f"HELLO p2pfs/1 {ME} 0123456789abcdef 0"),
    request("DIGESTS"),
    request(f"DIFFPINS {partition_of((CID.parse(SMALL), 'small'))}", ""),
    request("HAVE check", f"{SMALL}\n{HI}"),
    request("GETBLOCKS verify", SMALL_LISTING),
    request("GETBLOCKS search", f"{HI} 2"),
    request("GETBLOCKS small", f"{SMALL_LISTING}\n{HI} 2"),
    request("GETBLOCKS run", f"{SMALL_LISTING}\n{HI} 2"),
    request(f"PUTBLOCKS {len(SMALL_LISTING)}", SMALL_LISTING + SMALL_TEXT),
    request("DISCARD", f"{SMALL} 1"),
    request("PIN", json.dumps([PIN])),
    request("DIGESTS"),  # covers a record written by this version; other nodes compare their digests with these
    request("PIN", "[]"),
    request("HEALTH"),
]
CLIENT = [
    request("HELLO p2pfs/1 client 0123456789abcdef 0"),
    request("READ small 280 -"),
    request("READ big 1048570 10"),
    request("READ nothing 0 -"),
    request("READS", SMALL),
    request("LIST tree"),
    request("STAT tree/link"),
    request("EXPLAIN small"),
    request("EXPORT tree"),
    request("FETCH small"),
    request("STORE", "{}\n", "FD passed\r\n"),
    request("STORE", '{"name":"album"}', ALBUM),
    request("UNPIN album"),
    request("UNPIN album"),
    request("RESTORE album"),
    request("PEERS"),
    request("STATUS"),
    request("DIGESTS"),
]
COMMANDS = [
    "ls tree", "--json ls tree", "--json ls", "--json stat big", "--json explain small", "cat 'tree/a b'",
    "cat small --offset=2 --length=3", "id small", "--json id small", "--json status", "--json peers",
    "store new --name=n", "--json store new", "--json get small -o out", "get tree -o out-tree", "get small -o out",
    "--json export tree -o out.car", "--json import out.car --name=imported", "rm n", "--json rm new",
    "--json restore new", "--json audit --wait", "--json scrub --wait", "--json gc --dry-run", "--json drain --cancel",
    "--json grant --role=read -o alice alice", "--json invite --once", "get", "--json forget nobody",
    "--json cat nothing", "--json get small -o out", "--json id nothing",
]
MEMBERSHIP = [  # must come last: it adds a second member, which is unreachable
    request(f"HELLO p2pfs/1 {ME} 0123456789abcdef 0"),
    request("PING", GOSSIP),
    request("MEMBERS", GOSSIP),
    request(f"PINGREQ {'b' * 32}"),
]
VERSION_COMMANDS = [
    "--json ls --versions notes", "--json stat lasting", "--json ls kept", "--json restore lost", "cat lost",
    "--json ls s3://", "--json ls s3://photos", "cat photos/a", "--json s3 quota photos", "--json s3 key ls",
]
BUCKET = [
    "GET /", "GET /photos", "GET /photos?versions", "GET /photos?versioning", "GET /photos?tagging",
    "GET /photos?lifecycle", "GET /photos?uploads", "GET /photos/a", "GET /photos/a?tagging", "GET /photos/gone",
    "GET /photos/of parts", "HEAD /photos/of parts",
]
LOCKS = [
    "GET /vault?object-lock", "GET /vault?policy", "GET /vault?policyStatus", "GET /vault?cors", "GET /vault?acl",
    "GET /vault?versions", "GET /vault/by default", "GET /vault/compliance", "GET /vault/compliance?retention",
    "GET /vault/held?legal-hold", "GET /vault/public/größe?acl", "DELETE /vault",
]
UNPRIVILEGED = ["GET /photos/a", "PUT /photos/a", "GET /vault/compliance", "GET /vault/public/größe"]
"""Requests sent with a key that may read one bucket, and without a key."""
HTTP = [
    "GET /", "GET /login", "GET /healthz", "GET /readyz", "GET /metrics", "GET /events", "GET /pages/main.js",
    f"GET /ipfs/{SMALL}", f"HEAD /ipfs/{SMALL}", f"GET /ipfs/{SMALL}?format=raw", f"GET /ipfs/{SMALL}?format=car",
    "GET /ipfs/nothing", "GET /pins/small", "GET /pins/tree/a%20b", "GET /pins/tree/", "GET /pins/tree?format=tar",
    "GET /api/v1/", "GET /api/v1/openapi.json", "GET /api/v1/status", "GET /api/v1/peers", "GET /api/v1/transfers",
    "PUT /api/v1/files/by-http\nby http", "GET /api/v1/pins?limit=1", "GET /api/v1/versions/notes",
    "GET /api/v1/stat/big", "GET /api/v1/ls/tree", "GET /api/v1/explain/small", "GET /api/v1/files/by-http",
    "GET /api/v1/files/s3://photos/a", "GET /api/v1/files/nothing", "DELETE /api/v1/files/by-http",
    "POST /api/v1/restore/by-http", "POST /api/v1/import\nno CAR", "POST /api/v1/audit", "POST /api/v1/scrub",
    "PATCH /api/v1/status", "GET /api/v1/pins?unknown=1", "POST /logout",
]
WITHOUT_TOKEN = ["GET /healthz", "GET /api/v1/status", f"GET /ipfs/{SMALL}", "GET /events"]
REQUESTS = [
    ("member", MEMBER), ("client", CLIENT), ("command", COMMANDS), ("command", VERSION_COMMANDS), ("s3", BUCKET),
    ("s3", LOCKS), ("s3 reader", UNPRIVILEGED), ("s3 anonymous", UNPRIVILEGED), ("http", HTTP),
    ("http anonymous", WITHOUT_TOKEN), ("member", MEMBERSHIP),
]
SETTINGS = {
    "versioning": "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>",
    "tagging": "<Tagging><TagSet><Tag><Key>of</Key><Value>ours</Value></Tag></TagSet></Tagging>",
    "lifecycle": "<LifecycleConfiguration><Rule><ID>old</ID><Status>Enabled</Status><Filter><Prefix></Prefix></Filter>"
    "<Expiration><Days>36500</Days></Expiration><AbortIncompleteMultipartUpload><DaysAfterInitiation>36500"
    "</DaysAfterInitiation></AbortIncompleteMultipartUpload></Rule></LifecycleConfiguration>",
}
"""Bucket configurations, by subresource."""
VAULT_SETTINGS = {
    "object-lock": "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>"
    "<Mode>GOVERNANCE</Mode><Years>70</Years></DefaultRetention></Rule></ObjectLockConfiguration>",
    "policy": json.dumps({"Version": "2012-10-17", "Statement": [
        {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::vault/public/*"},
    ]}),
    "cors": "<CORSConfiguration><CORSRule><AllowedOrigin>https://example.org</AllowedOrigin><AllowedMethod>GET"
    "</AllowedMethod></CORSRule></CORSConfiguration>",
}
VAULT = {
    "by default": {}, "public/größe": {}, "held": {"x-amz-object-lock-legal-hold": "ON"},
    "compliance": {
        "x-amz-object-lock-mode": "COMPLIANCE", "x-amz-object-lock-retain-until-date": "2099-01-01T00:00:00Z",
    },
}
"""The objects of the bucket with Object Lock, and the headers to put them with."""
PARTS = [b"\0" * 5 * 1024 * 1024, b"the end"]
"""Only the last part may be smaller than 5 MiB."""


def write_sources(folder: Path) -> None:
    """Create the files to store."""
    for name, size in {"small": 400, "empty": 0, "big": 1_400_000, "cut": 600_000, "blake": 1_200_000,
                       "copies": 100, "new": 200, "lasting": 100, "lost": 100, "notes-1": 100,
                       "notes-2": 120}.items():
        (folder / name).write_bytes(lines(name, size))
    for name in ("tree", "by-link", "by-key-file", "by-passphrase", "by-content", *PRESERVED):
        (folder / name / "sub" / "nothing").mkdir(parents=True)
        (folder / name / "a b").write_bytes(lines(name, 300))
        (folder / name / "sub" / "größe").write_bytes(b"")
        (folder / name / "sub" / "more").write_bytes(lines(name, 70_000 if name == "tree" else 100))
        (folder / name / "link").symlink_to("sub/größe")
    (folder / "wide").mkdir()
    for number in range(1300):  # with names this long, the directory needs several blocks
        (folder / "wide" / f"{number:0200d}").write_bytes(b"")
    (folder / "many").mkdir()
    for number in range(MANY):
        (folder / "many" / str(number)).write_bytes(lines(f"many {number}", 100))
    for name in PRESERVED:
        for number, path in enumerate([*sorted((folder / name).rglob("*"), reverse=True), folder / name]):
            if not path.is_symlink():
                path.chmod(0o710 if path.is_dir() else 0o604)
            os.utime(path, ns=(0, 1_600_000_000_123_456_789 + number), follow_symlinks=False)
    (folder / "key").write_text("5a" * 32)
    (folder / "word").write_text("correct horse")
    for secret in ("key", "word"):
        (folder / secret).chmod(0o600)


class ReleasedNode(Node):
    """A node that runs another source tree."""

    def __init__(self, folder: Path, tree: Path) -> None:
        super().__init__(folder, "node", {})
        self._tree = tree
        self.program = tree / "bin/p2pfs-node"

    def run(self, program: str, *words: str, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run one of that tree's programs in the node's directory."""
        return subprocess.run(
            [sys.executable, str(self._tree / "bin" / program), *words], cwd=self.folder, capture_output=True,
            text=True, errors="surrogateescape", env=clean_environment(), check=False, **options,
        )

    def command(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run `p2pfs-cli` against this node."""
        return self.run("p2pfs-cli", f"--node={self.control}", *words)


def populate(node: ReleasedNode, port: int, http_port: int) -> dict[str, dict[str, str]]:
    """Set up the node and store everything. Returns the content hashes by REF."""
    options = [f"node.listen={node.address}", f"s3.listen=127.0.0.1:{port}", *OPTIONS]
    options.append(f"gateway.listen=127.0.0.1:{http_port}")
    result = node.run("p2pfs-node", "init", "-c", "node.ini", *(f"-o{option}" for option in options))
    assert result.returncode == 0, result.stderr
    node.config, node.options = node.folder / "node.ini", {}
    node.start()
    stored = {name: store(node, name, flags) for name, flags in STORES.items()}
    preserved = {name: store(node, name, flags) for name, flags in PRESERVED.items()}
    for words in ("store --name=removed small", "rm removed", "rm lost", f"forget --revoke {'a' * 32}"):
        assert node.command(*words.split()).returncode == 0
    make_key(node.control)
    fill_buckets(S3Client([port]))
    make_key(node.control, READER, "read", "photos")
    (node.folder / "token").write_text(node.command("token", "--role=admin", f"--expires={YEARS}").stdout.strip())
    for words in ("s3 key new --bucket=photos --role=read", "s3 quota photos 1GiB"):
        assert node.command(*words.split()).returncode == 0
    node.stop()
    node.start()
    stored["many"] = store(node, "many")
    node.kill()
    del stored["lost"]
    return {
        "stored": {ref: content(node.folder / name) for name, ref in stored.items()},
        "preserved": {ref: content(node.folder / name, is_preserved=True) for name, ref in preserved.items()},
    }


def store(node: ReleasedNode, name: str, flags: str = "") -> str:
    """Store a path and return a REF for exactly this content: its link or name, or its CID if the name is reused."""
    done = node.command("--json", "store", *flags.split(), name)
    assert done.returncode == 0, done.stderr
    fields = json.loads(done.stdout)
    return str(fields["link"] or (name if fields["name"] == name else fields["cid"]))


def fill_buckets(client: S3Client) -> None:
    """Create buckets with an example of everything that S3 clients can store."""
    def done(method: str, path: str, body: bytes = b"", query: str = "", **headers: str) -> S3Response:
        response = client(method, path, body, dict(parse_qsl(query, keep_blank_values=True)), headers)
        assert response.status in (200, 204), response.body
        return response

    done("PUT", "/photos")
    done("PUT", "/photos/a", b"before there were versions")
    for name, document in SETTINGS.items():
        done("PUT", "/photos", document.encode(), name)
    for text in (b"first", b"second"):
        done("PUT", "/photos/a", text, **{"Content-Type": "text/x", "x-amz-meta-by": "me", "x-amz-tagging": "a=b"})
    done("PUT", "/photos/gone", b"gone")
    done("DELETE", "/photos/gone")
    for key in ("of parts", "not complete"):
        upload = f"uploadId={done('POST', f'/photos/{key}', query='uploads').texts('UploadId')[0]}"
        parts = ""
        for number, part in enumerate(PARTS, 1):
            etag = done("PUT", f"/photos/{key}", part, f"{upload}&partNumber={number}").headers["ETag"]
            parts += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
        if key == "of parts":
            body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
            done("POST", f"/photos/{key}", body.encode(), upload)
    done("PUT", "/vault", **{"x-amz-bucket-object-lock-enabled": "true"})
    for name, document in VAULT_SETTINGS.items():
        done("PUT", "/vault", document.encode(), name)
    for key, headers in VAULT.items():
        done("PUT", f"/vault/{key}", key.encode(), **headers)


def versions(client: S3Client) -> Iterator[str]:
    """Yield requests for each version, for the parts of the incomplete upload, and to delete the locked versions."""
    listed = client("GET", "/photos", query={"versions": ""})
    yield from (f"GET /photos/{key}?versionId={id}" for key, id in zip(
        listed.texts("Key"), listed.texts("VersionId"), strict=True))
    upload = client("GET", "/photos", query={"uploads": ""}).texts("UploadId")[0]
    yield f"GET /photos/not complete?uploadId={upload}"
    listed = client("GET", "/vault", query={"versions": ""})
    yield from (f"DELETE /vault/{key}?versionId={id}" for key, id in zip(
        listed.texts("Key"), listed.texts("VersionId"), strict=True))


def pack(folder: Path, archive_path: Path) -> None:
    """Archive the files that the tests need."""
    def plain(file: tarfile.TarInfo) -> tarfile.TarInfo | None:
        file.uname = file.gname = ""
        return None if file.name.endswith(".sock") else file

    with tarfile.open(archive_path, "w:xz") as archive:
        for name in ("node.ini", "secret", "node", "key", "word", "token", "new", "small"):
            archive.add(folder / name, name, filter=plain)


def main(commit: str) -> None:
    """Write the archive and the JSON file."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        write_sources(folder)
        node, port, http_port = ReleasedNode(folder, checkout(commit, folder / "release")), free_port(), free_port()
        try:
            stored = populate(node, port, http_port)
            pack(folder, HERE / f"{commit}.tar.xz")
            node.start()
            member = issue_tls_files(folder / "member", (folder / "secret").read_text().strip())
            session = NodeSession(node.command, node, tls.client_context(*member.files), member.id, port, http_port)
            requests = [*REQUESTS[:-1], ("s3", [*versions(S3Client([port]))]), REQUESTS[-1]]
            transcript: list[Any] = [
                [caller, line, session.request(caller, line)] for caller, batch in requests for line in batch
            ]
            session.close()
        finally:
            node.kill()
    id = transcript[0][2][1]["id"]  # from the first HELLO response
    (HERE / f"{commit}.json").write_text(json.dumps({"id": id, **stored, "talk": transcript}, indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1])
