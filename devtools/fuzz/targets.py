"""The table of fuzz targets. A new target needs a row here, a function in a sibling module, and a directory in
tests/corpus.

A row has the name, the parser, the allowed errors, the invariant check, the dictionary and the longest input.
"""

from functools import partial

from devtools.fuzz import (
           backup,
           content,
           credentials,
           declarations,
           deltas,
           encrypted,
           files,
           gateway,
           lines,
           messages,
           minio_iam,
           mirror,
           s3,
           s3_source,
           share,
           stripes,
)
from devtools.fuzz.harness import Target
from devtools.harness.all_verbs import VERBS
from p2pfs import errors
from p2pfs.access import tokens
from p2pfs.access.verbs import JoinResponse
from p2pfs.backup import recovery_kit
from p2pfs.buckets.master_keys import key_text
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.verbs import PinResponse, RecordDigests
from p2pfs.client import credentials_file
from p2pfs.client.minio_iam import parse as parse_iam_export
from p2pfs.cluster.clock_file import parse_checkpoint
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.verbs import Table
from p2pfs.config.options import ALL_OPTIONS, SECTIONS
from p2pfs.disks.json_checksum import add_checksum
from p2pfs.errors import Malformed, ProtocolError, UsageError
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.crypt.links import MAX_CHARS
from p2pfs.formats.ipld import dagpb, unixfs
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.source_notes import SourceNotes
from p2pfs.formats.stripes.status_records import StripeCounts
from p2pfs.health import console_verbs
from p2pfs.health.alerts import TargetState
from p2pfs.health.console_verbs import Traffic
from p2pfs.health.recorders import CAPACITY, HISTORY
from p2pfs.health.verbs import NodeHealth
from p2pfs.metadata_copy.position import parse_starts
from p2pfs.metadata_copy.settings_file import parse_settings
from p2pfs.metadata_copy.tail import parse_batch
from p2pfs.mirror.feed_verbs import Follow, Page
from p2pfs.mirror.s3.bucket_settings import parse_account
from p2pfs.mirror.s3.http_client import UNREADABLE
from p2pfs.net import certificates
from p2pfs.pins.verbs import PageRequest, RemoveRequest, StoreOptions
from p2pfs.protocol import invitation, wire
from p2pfs.protocol.block_verbs import Listing, PutOutcomes, Tokens
from p2pfs.protocol.hello import Hello
from p2pfs.protocol.wire import decode_body
from p2pfs.restore.verbs import ConflictsRequest
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.setup.join import checked_response

_VERBS = (*VERBS, *wire.RECORDS, " ", "\r\n", "%", "%0a", "-", "check", "renew")
_REPLIES = ("OK ", "PART ", "ERR ", *errors.BY_TOKEN)
_CIDS = ("bafkrei", "bafybei", "Qm", "z", "k", "K", "B", "f", "F", "bafkqa", "f01", "\xe2\x84\xaa")
_JSON = ("{", "}", "[", "]", ":", ",", '"', "\\u0000", "\\ud800", "null", "true", "NaN", "1e999", "1.5")
_BINARY = ("\x01\x55\x12\x20", "\x01\x70\x12\x20", "\x12\x20", "\x01\x55\x00", "\x0a", "\x12", "\x18", "\x20",
           "\x28\x22", "\x08\x01", "\x08\x02", "\x08\x04", "\x08\x05", "\x30\x80\x02", "\xff" * 9 + "\x01")
_CAR = ("\xa2eroots", "gversion\x01", "\x81\xd8\x2a\x58\x25\x00", "\x9b", *_BINARY)
_ROW_FIELDS = ("at", "size", "cid", "lock", "until", "seal", "parts", "part_sums", "tags", "expires", "replicas")

TARGETS: dict[str, Target] = {
    target.name: target
    for target in (
        # lines, and a connection as a whole
        Target(
            "request", wire.parse_request, (ProtocolError,), lines.check_line, _VERBS + _CIDS, limit_bytes=wire.MAX_LINE
        ),
        Target("record", wire.parse_record, (ProtocolError,), lines.check_line, _VERBS, limit_bytes=wire.MAX_LINE),
        Target("reply", lines.parse_reply, (ProtocolError,), lines.check_reply, _REPLIES, limit_bytes=wire.MAX_LINE),
        Target("server", lines.serve, (), lines.check_exchange, _VERBS + _CIDS),
        Target("caller", lines.call, (errors.P2pfsError,), words=_REPLIES),
        # bodies
        Target("json", lambda body: wire.parse_json(body, dict), (ProtocolError,), messages.check_json, _JSON),
        Target("blocks", messages.parse_blocks, (ProtocolError,), messages.check_blocks, _CIDS),
        Target("cids", messages.parse_cids, (ProtocolError,), messages.check_cids, _CIDS),
        Target("tokens", Tokens.from_body, (ProtocolError,), messages.check_tokens, _CIDS),
        Target(
            "outcomes", PutOutcomes.from_body, (ProtocolError,), messages.check_outcomes, (*_REPLIES, " old", " new ")
        ),
        Target("digests", messages.parse_digests_body, (ProtocolError,), messages.check_digests, max_bytes=16384),
        Target(
            "pin-response", partial(decode_body, PinResponse), (ProtocolError,), messages.check_pin_response,
            (*PinResponse._fields, *_JSON),
        ),
        Target("bucket", RecordDigests.from_body, (ProtocolError,)),
        Target("pins", messages.parse_pins, (ProtocolError,), messages.check_pins, Pin._fields + _JSON + _CIDS),
        Target(
            "news",
            Table.from_body,
            (ProtocolError,),
            messages.check_gossip,
            ("from", "rows", *Member._fields, *_JSON),
        ),
        Target(
            "options", messages.parse_options, (UsageError, ProtocolError),
            words=(*StoreOptions._fields, *PageRequest._fields, *RemoveRequest._fields, "wait", *_JSON)
        ),
        Target("hello", partial(decode_body, Hello), (ProtocolError,), words=_JSON),
        Target(
            "ledger-message", messages.parse_ledger_message, (ProtocolError,), messages.check_ledger_message,
            ("clerk", "page", "history", "level", "keeper", "\n", *_JSON),
        ),
        Target("health", partial(decode_body, NodeHealth), (ProtocolError,), messages.check_checkup, _JSON),
        Target("alerts", partial(decode_body, dict[str, TargetState]), (ProtocolError,), words=_JSON),
        Target(
            "shards", console_verbs.ShardMap.from_body, (ProtocolError,), messages.check_shards, ("0" * 4096, "1" * 64)
        ),
        Target(
            "traffic", lambda it: wire.decode_body(Traffic, it).samples(), (ProtocolError,), messages.check_traffic,
            ("steps", *_JSON)
        ),
        Target("answer", messages.parse_response, (ProtocolError,), messages.check_response, _JSON),
        Target(
            "ref",
            messages.parse_ref,
            (errors.NotFound, UsageError, Malformed, ProtocolError),
            messages.check_ref,
            ("sha256:", "ipfs://", "/ipfs/", "/", "%2F", *_CIDS),
            limit_bytes=wire.MAX_LINE,
        ),
        Target(
            "version", messages.parse_version, (UsageError,), max_bytes=1024,
            words=("bafy", "Qm", "...", "a@2026-12-24", "T10:15", ":00", "Z", "+01:00", "@3w", ".5", "/", *_CIDS),
        ),
        Target(
            "find-pattern", messages.parse_find_pattern, (UsageError,), max_bytes=1024,
            words=("*", "**", "/", "?", "[", "[!", "-", "]", "\\", "*a", "&&", "||"),
        ),
        # mirrors
        Target("mirror-follow", partial(decode_body, Follow), (ProtocolError,), words=(*Follow._fields, *_JSON)),
        Target("mirror-page", partial(decode_body, Page), (ProtocolError,), words=(*Page._fields, *_JSON)),
        Target(
            "mirror-row", mirror.parse_row, (Malformed,), mirror.check_row,
            (*(f'"{name}":{value},' for name in _ROW_FIELDS for value in ("1", '"a"', "[]", "{}")), *_JSON),
        ),
        Target(
            "mirror-s3-listing", s3_source.parse_listing, UNREADABLE, s3_source.check_listing,
            ("%ff", "%00", "+", "&#13;", "null", "true", "0001", "9999", "+23:59", "<IsLatest>true</IsLatest>"),
        ),
        Target(
            "mirror-s3-settings", s3_source.parse_settings, UNREADABLE, s3_source.check_settings,
            ("Allow", "Deny", "Not", "*", "&#13;", "<Filter/>", "<Transition/>", "<Rule/>", *_JSON),
        ),
        Target("mirror-s3-totals", parse_account, UNREADABLE, s3_source.check_totals, _JSON),
        # content
        Target("varint", content.parse_varints, (Malformed,), content.check_varints, max_bytes=16),
        Target("cid", CID.decode, (errors.BadCid,), content.check_cid, _BINARY, max_bytes=256),
        Target("cid-text", content.parse_cid_text, (errors.BadCid,), content.check_cid_text, _CIDS, max_bytes=512),
        Target("dag-pb", dagpb.decode, (Malformed,), content.check_node, _BINARY),
        Target("unixfs", unixfs.decode, (Malformed,), content.check_unixfs, _BINARY),
        Target("hamt", content.parse_shard, (Malformed,), content.check_shard, _BINARY),
        Target("dag", content.parse_dag, (Malformed,), words=_BINARY),
        Target("car", content.parse_car, (Malformed,), content.check_car, _CAR),
        Target("dag-cbor", content.parse_cbor, (Malformed,), words=("\xd8\x2a\x58\x25\x00", "\xa1\x61a", *_BINARY)),
        Target("dag-json", content.parse_json, (Malformed,), words=('{"/":"', '{"/":{"bytes":"', *_CIDS, *_JSON)),
        Target("chunks", content.chunk, (), content.check_chunking, max_bytes=1024),
        # erasure coding
        Target(
            "stripe-map", stripes.parse_map, (Malformed,), stripes.check_map,
            ('"k":', '"leaves":', '"parity":', '"maps":', '{"/":"', "bagu", *_CIDS, *_JSON),
        ),
        Target("coding", stripes.parse_coding, (ProtocolError,), stripes.check_coding, ("+", ",", ",pending", *_CIDS)),
        Target("listing", Listing.from_body, (ProtocolError,), messages.check_listing, (",", " -", " 70000", *_CIDS)),
        Target("signatures", deltas.parse_signatures, (ProtocolError,), deltas.check_signatures, ("\1\0", "d\0")),
        Target("ranges", deltas.parse_ranges, (ProtocolError, UsageError), deltas.check_ranges, ("[0,1]", "-1", "513")),
        Target("zstd-frames", deltas.parse_frames, (ProtocolError,), deltas.check_frames, ("\0\0\0", "\2\0\x10")),
        Target("zstd-stream", deltas.parse_compressed, (ProtocolError,), deltas.check_compressed, ("\2\0\x10",)),
        Target("lengths", stripes.parse_lengths, (ProtocolError,), stripes.check_lengths, ("\0\0\0",)),
        Target("locations", stripes.parse_locations, (ProtocolError,), stripes.check_locations, (" ", "\n")),
        Target(
            "stripe-counts", stripes.parse_counts, (ProtocolError,), stripes.check_counts,
            (*StripeCounts._fields, "-1", *_JSON),
        ),
        # encrypted content: links from users, ciphertext from nodes, and indexes from anyone who has the key
        Target(
            "link",
            encrypted.parse_link,
            (UsageError,),
            encrypted.check_link,
            ("p2pfs:", "#k=", "#f=", "#p=17.", "/", "A" * 43, *_CIDS),
            limit_bytes=MAX_CHARS,
        ),
        Target(
            "sealed", encrypted.parse_encrypted, (errors.Corrupt,), encrypted.check_decrypted, ("\x28",), max_bytes=8192
        ),
        Target(
            "sealed-index",
            encrypted.parse_index,
            (Malformed,),
            encrypted.check_index,
            (
                '{"p2pfs":"index","version":1}\n',
                '{"dir":"',
                '{"end":true}\n',
                '{"file":"',
                '{"link":"',
                '"target":"',
                '"size":',
                '"key":"',
                '"}\n',
                "..",
                "/",
                *_JSON,
            ),
        ),
        # HTTP requests
        Target(
            "http",
            gateway.parse_requests,
            (ProtocolError,),
            gateway.check_requests,
            (
                "GET / HTTP/1.1\r\n",
                "Host: x\r\n",
                "Content-Length: 3\r\n",
                "Transfer-Encoding: chunked\r\n",
                "\r\n\r\n",
                "3\r\nabc\r\n",
                "0\r\n\r\n",
                "Expect: 100-continue\r\n",
            ),
            limit_bytes=256 * 1024,
        ),
        Target(
            "conditions",
            bytes,
            (),
            gateway.check_conditions,
            ("W/", '"', ",", "*", "Fri, 01 Jan 2027 00:00:00 GMT"),
            limit_bytes=8192,
        ),
        Target(
            "forwarded",
            bytes,
            (),
            gateway.check_forwarded,
            (",", "10.0.0.1", "[::1]", ":80", "for=", "%"),
            limit_bytes=8192,
        ),
        Target(
            "path", gateway.parse_path, (UsageError,), gateway.check_path, ("/", "..", ".", *_CIDS), limit_bytes=8192
        ),
        Target(
            "range",
            gateway.parse_range,
            (UsageError,),
            gateway.check_range,
            ("bytes=", "-", ",", "0", "999"),
            limit_bytes=8192,
        ),
        Target(
            "entity-bytes",
            gateway.parse_entity_bytes,
            (UsageError,),
            gateway.check_entity_bytes,
            ("-", ":", "*", "0"),
            limit_bytes=8192,
        ),
        Target(
            "accept",
            gateway.parse_accept,
            (),
            words=("application/", "vnd.ipld.car", ";", "dups=y", "q=0.", ",", '"'),
            limit_bytes=8192,
        ),
        Target(
            "filename",
            bytes,
            (),
            gateway.check_name,
            ("%C5", ".tar.gz", "\xe2\x80\xae", '"', "\\", "\r\n"),
            limit_bytes=8192,
        ),
        Target(
            "s3-request",
            s3.parse_request,
            (S3Error,),
            s3.check_claim,
            (
                "X-Amz-Algorithm=AWS4-HMAC-SHA256",
                "X-Amz-Expires=",
                "X-Amz-Date=",
                "AWSAccessKeyId=",
                "Expires=",
                "%2F",
                "authorization: AWS4-HMAC-SHA256 ",
                "authorization: AWS ",
                "x-amz-date: ",
                "Credential=",
                ";",
                ",",
                "+",
            ),
            limit_bytes=65536,
        ),
        Target(
            "s3-body",
            s3.parse_body,
            (S3Error,),
            s3.check_body,
            (
                "\r\n",
                "0\r\n",
                ";chunk-signature=",
                "x-amz-trailer-signature:",
                "x-amz-checksum-crc32:",
                "aws-chunked",
                "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
                "STREAMING-AWS4-HMAC-SHA256-PAYLOAD",
                "\n\n",
            ),
        ),
        Target(
            "s3-document",
            s3.parse_document,
            (S3Error,),
            words=(
                *(name.decode() for name in s3.READERS),
                "<!DOCTYPE a [",
                '<!ENTITY a "b">',
                "&#0;",
                "&#34;",
                "&a;",
                "]]>",
                "<![CDATA[",
                "<Object>",
                "<Key>",
                "</Key>",
                "<Part>",
                "<ETag>",
                "<Tag>",
                "<Rule>",
                " xmlns='",
                "<?xml ",
            ),
        ),
        Target(
            "s3-form",
            s3.parse_form,
            (S3Error,),
            words=(
                "--x\r\n",
                "\r\n--x--\r\n",
                "\r\n\r\n",
                "Content-Disposition: form-data; ",
                'name="',
                'filename="',
                "policy",
            ),
        ),
        Target(
            "s3-policy",
            s3.parse_policy,
            (S3Error,),
            words=(
                '"expiration"',
                '"conditions"',
                "2030-01-01T00:00:00Z",
                "eq",
                "starts-with",
                "content-length-range",
                "$key",
                *_JSON,
            ),
        ),
        Target(
            "s3-bucket-policy",
            s3.parse_bucket_policy,
            (S3Error,),
            words=(
                '"Statement"',
                '"Effect"',
                '"Allow"',
                '"Principal"',
                '"Action"',
                '"Resource"',
                '"Condition"',
                "arn:aws:s3:::",
                "s3:Get*",
                '"StringLikeIfExists"',
                '"IpAddress"',
                '"aws:SourceIp"',
                "s3:prefix",
                *_JSON,
            ),
        ),
        # backups of buckets
        Target(
            "ledger-line", backup.parse_line, (errors.Corrupt,), backup.check_line, ("seq", "digest", "raft", *_JSON)
        ),
        Target(
            "ledger-dump",
            backup.parse_dump,
            (errors.Corrupt, errors.Refused),
            words=('"source":"export"', "\n", *_JSON),
        ),
        Target(
            "load",
            backup.parse_load,
            (ProtocolError, Malformed),
            backup.check_load,
            ("object", "version", "bucket", "key", '\\"is_null\\":true,', '\\"lock\\":{', '\\"until\\":', *_JSON),
        ),
        Target("cursor", gateway.parse_cursor, (UsageError,), words=("bmFtZXMg", "=", "-", "_")),
        Target("api-body", gateway.parse_api_body, (UsageError, S3Error), words=('"abort_days"', '"prefix"', *_JSON)),
        Target(
            "conflicts",
            backup.parse_conflicts,
            (ProtocolError, UsageError),
            words=(*ConflictsRequest._fields, "s3://", *_JSON),
        ),
        # files, and who shows a certificate
        Target(
            "key", files.parse_key, (errors.Refused,), certificates.public_bytes, ("-----BEGIN ", "-----END "), 1024
        ),
        Target("journal", files.parse_journal, (Malformed,), files.check_journal, (*Pin._fields, "meta", *_JSON)),
        Target("members", files.parse_members, (), files.check_members, (*Member._fields, *_JSON)),
        Target(
            "config",
            files.parse_config,
            (errors.ConfigError,),
            files.check_config,
            (
                *(f"[{section}]" for section in SECTIONS),
                *(f"{row.key} = " for row in ALL_OPTIONS.values()),
                "%(",
                "${",
                "MiB",
            ),
        ),
        Target(
            "patterns", files.parse_patterns, (UsageError,), files.check_patterns,
            ("- ", "+ ", "--exclude=", "proj/", "secret", "*.tmp", "**/", "/***", "~/", "!", "[", "]", "\\", "\n"),
            max_bytes=256,
        ),
        Target("notes", SourceNotes.decode, (errors.Malformed,), files.check_notes, _JSON),
        Target(
            "credentials", lambda data: credentials_file.parse(data, "-"), (UsageError,), files.check_credentials,
            ("AWS_ACCESS_KEY_ID=", "aws_secret_access_key = ", "export ", "[default]\n", '"accessKey":', '"secretKey":',
             '"expiration":"', "2030-01-31T12:00:00Z", "'", "\r\n", "\xff\xfe", "Access key ID", ";", *_JSON,
             "services:\n a:\n  environment:\n", "   MINIO_ROOT_USER: ", "&a ", "*a", "<<: ", "   - "),
        ),
        Target(
            "apply-file", declarations.parse_file, (errors.ConfigError,), declarations.check_file,
            ("[bucket ", "[key ", "]\n", "_file", " = ", "\n ", '"', " #", *declarations.BUCKET_SETTINGS),
        ),
        Target("apply-setting", declarations.parse_setting, (UsageError,), declarations.check_setting, _JSON),
        Target("iam-zip", lambda data: parse_iam_export(data, "-"), (UsageError,), minio_iam.check_export),
        Target(
            "iam-documents", minio_iam.parse_documents, (UsageError, ProtocolError), minio_iam.check_export,
            ("Deny", "Not", "*", "?", "/", "${aws:username}", *_JSON),
        ),
        Target("recovery-kit", recovery_kit.parse, (errors.Corrupt,), words=(recovery_kit.FORMAT, "sha256", *_JSON)),
        Target("tail", lambda data: parse_batch(add_checksum(data)), (), words=("sequence", "pins", "ledger", *_JSON)),
        Target("foreign-key", encrypted.parse_foreign_key, (), words=("name", "number", "escrow", *_JSON)),
        Target("starts", lambda data: parse_starts(add_checksum(data)), (), words=("sequence", "stamp", *_JSON)),
        Target("settings", lambda data: parse_settings(add_checksum(data)), (), words=("settings", *_JSON)),
        Target("pack", files.parse_pack, (), files.check_pack, ("\xf7pk1", "\x12 ", "\x13@", "\x1e "), 16384),
        Target("pack-table", files.parse_table, (), files.check_table, ("\xf7pk1", "\x12 ", "\x13@", "\x1e ")),
        Target("capacity", CAPACITY.parse, ()),
        Target("history", HISTORY.parse, ()),
        Target("clock", parse_checkpoint, (), max_bytes=64),
        Target("master-keys", key_text.parse, (), encrypted.check_master_keys, ("p2pfs master keys 1 ", " ", "\n")),
        Target(
            "encrypted-content", lambda body: EncryptedContent.from_wire(wire.parse_json(body, dict)), (ProtocolError,),
            words=("cid", "runs", "key", *_JSON),
        ),
        Target("revoked", files.parse_revoked, (), files.check_revoked),
        Target(
            "invitation",
            files.parse_invitation,
            (errors.Refused,),
            files.check_invitation,
            (invitation.PREFIX, "=", "\n", " "),
            max_bytes=1024,
        ),
        Target(
            "access-token",
            files.parse_access_token,
            (errors.IdentityRefused,),
            files.check_access_token,
            (tokens.PREFIX, "a" * 69, "=", "\n"),
            max_bytes=400,
        ),
        Target("named-token", credentials.parse_user, (), credentials.check_named_token, max_bytes=400),
        Target(
            "session-token", credentials.parse_session, (errors.IdentityRefused,), credentials.check_session,
            ('"console"', "\n", "=", *_JSON), max_bytes=8000,
        ),
        Target(
            "session-policy", credentials.parse_session_policy, (S3Error,), credentials.check_session_policy,
            ('"Deny"', "Not", '"Condition"', '"Principal"', "kms:", "IfExists", "${aws:username}", "*", *_JSON),
        ),
        Target(
            "sts-parameters", credentials.parse_sts_parameters, (S3Error,), credentials.check_sts_parameters,
            ("&", "=", "\n", "%ff", "%00", "+", "Action=", "Policy="),
        ),
        Target(
            "oidc-option", credentials.parse_oidc_option, (errors.UsageError,), credentials.check_oidc_option,
            ('"', ",", "\n", "https://[", "~", *credentials.OIDC_FIELDS),
        ),
        Target(
            "share-path", files.parse_share_path, (errors.NotFound,), files.check_share_path,
            ("a" * 64, "/", "..", "%2f", "%2e", "%00"),
        ),
        Target("share-head", share.parse_head, (errors.Corrupt,), share.check_head, ("version", *_JSON)),
        Target("share-batch", share.parse_batch, (UsageError,), share.check_batch, ("files", "ranges", "have", *_JSON)),
        Target("share-url", share.parse_url, (UsageError,), share.check_url, ("/share/", "@", ":", "[", "%", "#")),
        Target(
            "welcome", lambda it: checked_response(wire.decode_body(JoinResponse, it)), (ProtocolError,),
            words=("secrets", "seeds", "options", *_JSON)
        ),
        Target(
            "csr",
            files.parse_csr,
            (errors.Refused,),
            words=("-----BEGIN ", "-----END ", "CERTIFICATE REQUEST-----"),
            max_bytes=certificates.MAX_CSR_BYTES + 100,
        ),
        Target("certificate", files.parse_certificate, (errors.IdentityRefused,), max_bytes=2048),
    )
}
