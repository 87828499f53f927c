"""Someone who has a site's admin key, and makes seeded random use of it."""

import contextlib
import io
import json
import random
import shutil
from xml.etree import ElementTree

from devtools.harness.mirror import Site
from devtools.harness.s3 import SECRET, S3Client, post_form
from p2pfs import errors
from p2pfs.gateway.s3.handlers.bucket_settings import fixed, replication
from p2pfs.gateway.s3.operations import OPERATIONS

WRITES = {
    it.name for it in OPERATIONS if it.method in ("PUT", "POST", "DELETE") and it.handler not in (fixed, replication)
}
"""The intruder needs a move for each."""
FAR = "2099-01-01T00:00:00Z"
ARN = "arn:p2pfs:sqs::hook:webhook"


def lifecycle(action: str = "<Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration>", where: str = "") -> bytes:
    rule = f"<Rule><ID>x</ID><Status>Enabled</Status><Filter>{where}</Filter>{action}</Rule>"
    return f"<LifecycleConfiguration>{rule}</LifecycleConfiguration>".encode()


def open_policy(bucket: str) -> bytes:
    resources = [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"]
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": resources}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]}).encode()


TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
RETENTION = f"<Retention><Mode>COMPLIANCE</Mode><RetainUntilDate>{FAR}</RetainUntilDate></Retention>".encode()
SETTINGS = {
    "BucketLifecycle": ("lifecycle", [
        lifecycle(), lifecycle(where="<Tag><Key>a</Key><Value>b</Value></Tag>"),
        lifecycle("<NoncurrentVersionExpiration><NewerNoncurrentVersions>1</NewerNoncurrentVersions>"
                  "</NoncurrentVersionExpiration>"),
    ]),
    "BucketVersioning": ("versioning", [
        f"<VersioningConfiguration><Status>{it}</Status></VersioningConfiguration>".encode()
        for it in ("Enabled", "Suspended")
    ]),
    "ObjectLockConfiguration": ("object-lock", [
        b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>"
        b"<Mode>COMPLIANCE</Mode><Years>99</Years></DefaultRetention></Rule></ObjectLockConfiguration>"
    ]),
    "BucketNotificationConfiguration": ("notification", [
        f"<NotificationConfiguration><QueueConfiguration><Queue>{ARN}</Queue><Event>s3:ObjectCreated:*</Event>"
        "</QueueConfiguration></NotificationConfiguration>".encode()
    ]),
    "BucketWebsite": ("website", [
        b"<WebsiteConfiguration><IndexDocument><Suffix>junk</Suffix></IndexDocument></WebsiteConfiguration>"
    ]),
    "BucketEncryption": ("encryption", [
        b"<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256"
        b"</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>"
    ]),
    "PublicAccessBlock": ("publicAccessBlock", [
        b"<PublicAccessBlockConfiguration><BlockPublicAcls>false</BlockPublicAcls></PublicAccessBlockConfiguration>"
    ]),
    "BucketOwnershipControls": ("ownershipControls", [
        b"<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule></OwnershipControls>"
    ]),
    "BucketTagging": ("tagging", [TAGS]),
    "BucketCors": ("cors", [
        b"<CORSConfiguration><CORSRule><AllowedOrigin>*</AllowedOrigin><AllowedMethod>DELETE</AllowedMethod>"
        b"</CORSRule></CORSConfiguration>"
    ]),
}
"""The subresource of each setting, and documents for it."""


class Intruder:
    """Each move is a function that returns whether it was accepted."""

    def __init__(self, site: Site, s3: S3Client, buckets: list[str], rng: random.Random) -> None:
        self.site, self.s3, self.buckets, self.rng = site, s3, buckets, rng
        self.operations = {
            "CreateBucket": lambda: self.ask("PUT", self.bucket()),
            "DeleteBucket": lambda: self.wipe(bucket := self.bucket()) and self.ask("DELETE", bucket),
            "DeleteObjects": lambda: self.wipe(self.bucket(), self.rng.random() / 2),
            "PostObject": lambda: post_form(site.port, self.bucket(), {"key": "form"}).status < 300,
            "PutBucketAcl": lambda: self.ask("PUT", self.bucket(), b"", {"acl": ""}, x_amz_acl="public-read-write"),
            "PutBucketPolicy": lambda: self.ask("PUT", it := self.bucket(), open_policy(it[1:]), {"policy": ""}),
            "DeleteBucketPolicy": lambda: self.ask("DELETE", self.bucket(), b"", {"policy": ""}),
            "PutObject": lambda: self.ask("PUT", self.version()[0], self.junk()),
            "CopyObject": lambda: self.ask(
                "PUT", it := self.version()[0], x_amz_metadata_directive="REPLACE",
                x_amz_copy_source=rng.choice([it, self.version()[0]]),
            ),
            "DeleteObject": lambda: self.on_version("DELETE", x_amz_bypass_governance_retention="true"),
            "PutObjectAcl": lambda: self.on_version("PUT", "acl", x_amz_acl="public-read"),
            "PutObjectTagging": lambda: self.on_version("PUT", "tagging", TAGS),
            "DeleteObjectTagging": lambda: self.on_version("DELETE", "tagging"),
            "PutObjectRetention": lambda: self.on_version("PUT", "retention", RETENTION),
            "PutObjectLegalHold": lambda: self.on_version(
                "PUT", "legal-hold", b"<LegalHold><Status>ON</Status></LegalHold>"
            ),
            **dict.fromkeys((
                "CreateMultipartUpload", "UploadPart", "UploadPartCopy", "CompleteMultipartUpload",
                "AbortMultipartUpload",
            ), self.upload),
        }
        for name, (query, bodies) in SETTINGS.items():
            self.operations[f"Put{name}"] = lambda query=query, bodies=bodies: self.ask(
                "PUT", self.bucket(), rng.choice(bodies), {query: ""}
            )
            self.operations[f"Delete{name}"] = lambda query=query: self.ask("DELETE", self.bucket(), b"", {query: ""})
        self.operations = {name: self.operations[name] for name in WRITES}
        client, export = site.client, site.cluster.folder / "export"
        self.commands = {
            "store": lambda: client.store(io.BytesIO(self.junk()), name=self.pin(), keep=1),
            "store --expires": lambda: client.store(
                io.BytesIO(site.node.cli("cat", it := self.pin(), check=False).stdout.encode()), name=it, expires_s=1
            ),
            "rm": lambda: client.remove(self.pin()),
            "restore": lambda: client.restore(self.pin()),
            "snapshot": lambda: client.snapshot(self.bucket()[1:]),
            "convert": lambda: client.convert(replicas=1),
            "gc": client.gc,
            "s3 key new": lambda: client.new_access_key(role="admin", access_key="intruder", secret_key=SECRET),
            "s3 key rm": lambda: client.remove_access_key("app"),
            "s3 kms new": lambda: client.new_master_key(f"key-{rng.randrange(99)}"),
            "s3 kms rotate": lambda: client.rotate_master_key("default", wait=True),
            "s3 kms rm": lambda: client.remove_master_key("default", version=1),
            "s3 quota": lambda: client.bucket_quota(self.bucket()[1:], rng.choice([1, 1 << 30])),
            "s3 parity": lambda: client.bucket_parity(self.bucket()[1:], "off"),
            "s3 export": lambda: shutil.rmtree(export, ignore_errors=True) or client.export_buckets(export),
            "s3 import": lambda: client.import_buckets(export, force=True),
        }

    def play(self, moves: dict, after_each=lambda: None) -> set[str]:
        """Make each move in a random order, at other targets if it is refused. Return those that were accepted."""
        accepted = set()
        for name in self.rng.sample(sorted(moves), len(moves)):
            for _ in range(5):
                with contextlib.suppress(errors.NotFound, errors.Refused, errors.UsageError, FileNotFoundError):
                    if moves[name]():
                        accepted.add(name)
                        break
            after_each()
        return accepted

    def ask(self, method: str, path: str, body: bytes = b"", query=None, **headers: str) -> bool:
        self.response = self.s3(method, path, body, query or {}, {k.replace("_", "-"): v for k, v in headers.items()})
        assert self.response.status < 500 or b"has the master key" in self.response.body, self.response.body
        return self.response.status < 300

    def bucket(self) -> str:
        return "/" + self.rng.choice([*self.buckets, "junk"])

    def pin(self) -> str:
        return self.rng.choice(["pin-0", "pin-1", "pin-2"])

    def junk(self) -> bytes:
        return self.rng.randbytes(self.rng.choice([0, 10, 10_000])).hex().encode()

    def versions(self, bucket: str) -> list[tuple[str, str]]:
        page = ElementTree.fromstring(self.s3("GET", bucket, query={"versions": ""}).body)
        return [(it.findtext("{*}Key"), it.findtext("{*}VersionId")) for it in page if it.findtext("{*}VersionId")]

    def version(self) -> tuple[str, str]:
        key, version_id = self.rng.choice(self.versions(bucket := self.bucket()) or [("junk", "null")])
        return f"{bucket}/{key}", version_id

    def on_version(self, method: str, subresource: str = "", body: bytes = b"", **headers: str) -> bool:
        path, version_id = self.version()
        query = {"versionId": version_id} if self.rng.random() < 0.5 else {}
        return self.ask(method, path, body, query | ({subresource: ""} if subresource else {}), **headers)

    def wipe(self, bucket: str, share: float = 1) -> bool:
        items = "".join(
            f"<Object><Key>{key}</Key><VersionId>{version_id}</VersionId></Object>"
            for key, version_id in self.versions(bucket) if self.rng.random() < share
        )
        body = f"<Delete>{items}</Delete>".encode()
        return self.ask("POST", bucket, body, {"delete": ""}, x_amz_bypass_governance_retention="true")

    def upload(self) -> bool:
        path = self.version()[0]
        if not self.ask("POST", path, b"", {"uploads": ""}):
            return False
        upload = {"uploadId": self.response.texts("UploadId")[0]}
        if self.rng.random() < 0.5:
            self.ask("PUT", path, self.junk(), upload | {"partNumber": "1"})
        else:
            self.ask("PUT", path, b"", upload | {"partNumber": "1"}, x_amz_copy_source=self.version()[0])
        self.ask("GET", path, b"", upload)
        etags = self.response.texts("ETag")
        parts = "".join(f"<Part><PartNumber>1</PartNumber><ETag>{it}</ETag></Part>" for it in etags)
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode()
        return self.ask(*self.rng.choice([("POST", path, body), ("DELETE", path, b"")]), upload)
