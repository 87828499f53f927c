"""The table of requests (verbs) that clients and nodes can send. Their encoding is in `protocol.wire`.

docs/internals/PROTOCOL.md is normative; a test keeps its verb list equal to `VERBS`. A new verb needs one row here and
one handler in `p2pfs/node/handlers/verb_table.py`.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.protocol.arguments import CID_WORD, INT, MODE, OPTIONAL_INT, TEXT, ArgType
from p2pfs.protocol.rights import Right

MAX_BLOCK = 2 * 1024 * 1024
MAX_RUN = 4 * MAX_BLOCK
"""Size limit of the blocks in one TAKES or STOW."""
MAX_SMALL = 64 * 1024
"""Size limit of a small file or block, which is sent in batches."""
MAX_MESSAGE = 1024 * 1024
"""Size limit of a body that is a message (JSON or a list of CIDs) rather than a block."""
MAX_UPLOAD = 4 * MAX_MESSAGE
"""Size limit of UPLOAD, in which each of 10,000 parts has a CID, a size and the CID of a stripe map."""
MAX_PART = 1024 * 1024
"""Size limit of one PART, in requests and responses."""


class Verb(NamedTuple):
    """The definition of a request, or of a record inside a streaming request."""

    name: str
    args: tuple[tuple[str, ArgType], ...]
    needs: Right
    """The rights that the caller must have."""
    help: str
    max_body: int | None = None
    """The body's size limit in bytes. If None, the line has no length and no body follows."""
    is_control: bool = False
    """The request is small and urgent, and uses the peer's control connection, which bulk transfers cannot starve."""
    takes_descriptor: bool = False
    """A file descriptor is passed with the line."""
    streams_in: bool = False
    streams_out: bool = False


def table(*rows: Verb) -> dict[str, Verb]:
    """Index verbs by name."""
    return {row.name: row for row in rows}


READ, STORE, ADMINISTER, MEMBER, LOCAL = Right.READ, Right.STORE, Right.ADMINISTER, Right.MEMBER, Right.LOCAL

VERBS: dict[str, Verb] = table(
    # Between members, and for checking a node by hand.
    Verb("HELLO", (("version", TEXT), ("id", TEXT), ("instance", TEXT), ("time_ms", INT)), READ,
         "handshake: identifies the caller; the response identifies the server", is_control=True),
    Verb("PING", (), MEMBER, "SWIM probe; gossip in both directions", MAX_MESSAGE, is_control=True),
    Verb("PINGREQ", (("id", TEXT),), MEMBER, "SWIM indirect probe: ping that member for me", is_control=True),
    Verb("MEMBERS", (), MEMBER, "push/pull of the whole membership table", MAX_MESSAGE, is_control=True),
    Verb("LEND", (), MEMBER, "reverse this connection, because the caller cannot be dialed", is_control=True),
    Verb("HAVE", (("mode", MODE),), MEMBER, "which of these blocks are here; only check, renew their age, or count",
         MAX_MESSAGE),
    Verb("PUT", (("cid", CID_WORD),), MEMBER, "store this block, durably", MAX_BLOCK),
    Verb("PLACE", (("cid", CID_WORD), ("earlier", TEXT)), MEMBER,
         "store this block of a stripe durably, on another disk than the earlier ones", MAX_BLOCK),
    Verb("STOW", (("blocks", TEXT), ("earlier", TEXT)), MEMBER, "like PLACE, for several blocks", MAX_RUN),
    Verb("LOCATE", (("mode", MODE),), MEMBER, "which disks have these blocks; renew their age or only check",
         MAX_MESSAGE),
    Verb("GET", (("cid", CID_WORD),), MEMBER, "that block's bytes"),
    Verb("TAKE", (("cid", CID_WORD),), MEMBER, "that block's bytes, unverified; the caller hashes them"),
    Verb("TAKES", (("blocks", TEXT),), MEMBER, "like TAKE, for those of several blocks that are here"),
    Verb("PUTS", (), MEMBER, "store these blocks, durably", MAX_BLOCK),
    Verb("GETS", (), MEMBER, "the bytes of those of these small blocks that are here", MAX_MESSAGE),
    Verb("DISCARD", (), MEMBER, "discard the blocks of a failed store, unless they were requested since",
         MAX_MESSAGE),
    Verb("PIN", (), MEMBER, "merge these catalog records, durably", MAX_MESSAGE, is_control=True),
    Verb("DIGESTS", (), MEMBER, "digests of the catalog's 256 partitions", is_control=True),
    Verb("BUCKET", (("bucket", INT),), MEMBER, "anti-entropy for one partition of the catalog", MAX_BLOCK,
         is_control=True, streams_out=True),
    Verb("CATALOG", (), MEMBER, "a page of the whole catalog, for a new node", MAX_MESSAGE, is_control=True,
         streams_out=True),
    Verb("KEEP", (("from", TEXT), ("to", TEXT)), MEMBER, "a Raft message from one voter to another", MAX_MESSAGE,
         is_control=True),
    Verb("LEARN", (), MEMBER, "what changed in the ledger after some change", MAX_MESSAGE, is_control=True),
    Verb("ENTER", (), MEMBER, "forward ledger changes to the Raft leader", MAX_MESSAGE, is_control=True),
    Verb("NEWEST", (("after", INT),), MEMBER, "ask the Raft leader for the read index",
         is_control=True),
    Verb("RECALL", (), MEMBER, "end the leases of this node's gateways, after a revocation", is_control=True),
    Verb("LINKS", (), MEMBER, "what each share link opens, for a node whose ledger is incomplete", streams_out=True),
    Verb("FOUND", (), MEMBER, "promise not to bootstrap a ledger, because the caller does", is_control=True),
    Verb("RAFT", (), MEMBER, "this node's Raft leader, the digest of its ledger, and what stops garbage collection",
         MAX_MESSAGE, is_control=True),
    Verb("KEYRING", (), MEMBER, "save these master keys durably, or send those that the caller lacks", MAX_MESSAGE),
    Verb("HEALTH", (), MEMBER, "what this node's audit found: under-replicated blocks and remaining work",
         is_control=True),
    # For users, over the control socket or with a client certificate.
    Verb("STORE", (), STORE, "store a file, directory or stream, and pin it", MAX_MESSAGE, streams_in=True,
         streams_out=True),
    Verb("READ", (("ref", TEXT), ("offset", INT), ("length", OPTIONAL_INT)), READ, "bytes of a file", streams_out=True),
    Verb("READS", (), READ, "the bytes of small files of one block each", MAX_MESSAGE),
    Verb("FETCH", (("ref", TEXT),), READ | LOCAL, "write a file into the passed descriptor",
         takes_descriptor=True, streams_out=True),
    Verb("POUR", (("ref", TEXT), ("offset", INT), ("length", INT)), READ | LOCAL,
         "send bytes of a file into the passed connection", takes_descriptor=True, streams_out=True),
    Verb("POURHEAD", (("ref", TEXT), ("offset", INT), ("length", INT)), READ | LOCAL,
         "like POUR, after the head of a response", MAX_MESSAGE, takes_descriptor=True, streams_out=True),
    Verb("READPLAIN", (("offset", INT), ("length", INT)), READ | LOCAL, "decrypted bytes of content, given its key",
         MAX_MESSAGE, streams_out=True),
    Verb("POURPLAIN", (("offset", INT), ("length", INT)), READ | LOCAL,
         "send decrypted bytes of content into the passed connection", MAX_MESSAGE, takes_descriptor=True,
         streams_out=True),
    Verb("OBJECTKEY", (("ref", TEXT),), READ, "the CID, part sizes and key of an encrypted object"),
    Verb("STATOBJECT", (("ref", TEXT),), READ, "like STAT, also for an encrypted object"),
    Verb("LIST", (("ref", TEXT),), READ, "entries of a directory", streams_out=True),
    Verb("PINS", (), READ, "what is pinned", streams_out=True),
    Verb("PAGE", (), READ, "a page of pins, newest first, continuing from a previous page", MAX_MESSAGE),
    Verb("BROWSE", (), ADMINISTER | LOCAL, "a page of a folder of pins or objects", MAX_MESSAGE),
    Verb("FOLDER", (), READ, "a page of a folder of pins or objects, as a mount shows it", MAX_MESSAGE),
    Verb("REPIN", (), ADMINISTER | LOCAL, "pin an earlier version again, or a changed copy of a directory", MAX_MESSAGE,
         streams_out=True),
    Verb("UNPINS", (), ADMINISTER | LOCAL, "remove the pins with exactly these names", MAX_MESSAGE),
    Verb("VERSIONS", (("name", TEXT),), READ, "the pins of a name, newest first, and what each shares with the last",
         streams_out=True),
    Verb("TRANSFERS", (), READ, "the stores and gets that run on this node now"),
    Verb("STAT", (("ref", TEXT),), READ, "statistics of a root or of a path inside it"),
    Verb("RESOLVE", (("ref", TEXT),), READ, "what a REF means, with all that leads there; a small file as a whole",
         streams_out=True),
    Verb("NOTES", (("ref", TEXT),), READ, "what the store of a version left out, and what was private"),
    Verb("BLOCK", (("cid", CID_WORD),), READ, "that block's bytes, from whichever member has them"),
    Verb("EXPLAIN", (("ref", TEXT),), READ, "where each block should be and is", streams_out=True),
    Verb("UNPIN", (("ref", TEXT),), ADMINISTER, "remove a name with its versions, or the pins of a CID"),
    Verb("REMOVE", (), ADMINISTER, "remove some versions, or names that match a pattern", MAX_MESSAGE,
         streams_out=True),
    Verb("IMPORT", (), STORE, "store the blocks of a CAR and pin its roots", MAX_MESSAGE, streams_in=True,
         streams_out=True),
    Verb("EXPORT", (("ref", TEXT),), READ, "a root as CAR", streams_out=True),
    Verb("PEERS", (), READ, "every member, this node among them", streams_out=True),
    Verb("STATUS", (), READ, "health of node and cluster"),
    Verb("METRICS", (), READ, "all metrics as Prometheus text"),
    Verb("SHARDS", (("scope", TEXT),), READ, "replica state of the shards, a character each", is_control=True),
    Verb("TRAFFIC", (("scope", TEXT),), READ, "what clients stored and read in the last hour", is_control=True),
    Verb("HISTORY", (), READ, "this node's last failures, repairs, scrubs and alerts", is_control=True),
    Verb("ROOM", (("scope", TEXT),), READ, "how much is used and free, and the space that removed files occupy",
         is_control=True),
    Verb("DISKS", (("scope", TEXT),), READ, "the state and space of each disk", is_control=True, streams_out=True),
    Verb("FACTS", (), READ, "what a node runs on and with, and which peers it reaches; optionally for all members",
         MAX_MESSAGE, streams_out=True),
    Verb("RESTORE", (("ref", TEXT),), STORE, "undo UNPIN, as long as the blocks are kept", streams_out=True),
    Verb("AUDIT", (), ADMINISTER, "compare the catalog with this node's disk now: repair, move", MAX_MESSAGE,
         streams_out=True),
    Verb("SCRUB", (), ADMINISTER, "re-read and re-hash every block of this node now", MAX_MESSAGE, streams_out=True),
    Verb("GC", (), ADMINISTER, "collect garbage on this node, or report it in a dry run", MAX_MESSAGE,
         streams_out=True),
    Verb("DRAIN", (), ADMINISTER, "give this node's shards to the others, or take them back", MAX_MESSAGE,
         streams_out=True),
    Verb("DISK", (), ADMINISTER, "drain, use again or forget a disk of this node; reload; upgrade all", MAX_MESSAGE,
         streams_out=True),
    Verb("RECOVER", (), ADMINISTER, "copy the blocks that the cluster lacks from another node's disks", MAX_MESSAGE,
         streams_out=True),
    Verb("CANSTOP", (), ADMINISTER, "check whether this node can be stopped safely", MAX_MESSAGE, streams_out=True),
    Verb("RAISE", (), STORE, "raise the replica count of pins to the cluster's setting, or higher", MAX_MESSAGE,
         streams_out=True),
    Verb("CONVERT", (), ADMINISTER, "convert pins and objects between replicas and parity", MAX_MESSAGE,
         streams_out=True),
    Verb("IMPACT", (), ADMINISTER, "say what forgetting a member or a disk would give up", MAX_MESSAGE,
         streams_out=True),
    Verb("FORGET", (("member", TEXT),), ADMINISTER, "remove a dead member"),
    Verb("REVOKE", (("who", TEXT),), ADMINISTER, "refuse a member or a client, for good and on every node"),
    Verb("GRANT", (), ADMINISTER, "sign a certificate for a client", MAX_MESSAGE),
    Verb("TOKEN", (), READ, "make a token for HTTP, with at most the caller's rights", MAX_MESSAGE),
    Verb("ADMIT", (), READ | LOCAL, "the rights of a token presented to the HTTP gateway", MAX_MESSAGE),
    Verb("LOGOUT", (), READ | LOCAL, "end a login of the console on every gateway", MAX_MESSAGE),
    Verb("SHARES", (), STORE, "make, list or revoke share links", MAX_MESSAGE, streams_out=True),
    Verb("SHARED", (), READ, "what a share link opens at a path", MAX_MESSAGE),
    Verb("ROWS", (), ADMINISTER | LOCAL, "linearizable read of ledger rows", MAX_MESSAGE),
    Verb("CHANGE", (), ADMINISTER | LOCAL, "change rows of the ledger, if the rows that were read are unchanged",
         MAX_MESSAGE),
    Verb("UPLOAD", (), ADMINISTER | LOCAL, "store an object's content, and keep it until its rows are committed",
         MAX_UPLOAD, streams_in=True, streams_out=True),
    Verb("WRITE", (), ADMINISTER | LOCAL, "store objects of one leaf each, and commit them", MAX_BLOCK),
    Verb("OBJECTS", (), ADMINISTER | LOCAL, "newest versions of objects, each with its content if that is small",
         MAX_MESSAGE),
    Verb("LEAVES", (), ADMINISTER | LOCAL, "send objects of one block each into the passed connections", MAX_MESSAGE,
         takes_descriptor=True),
    Verb("OBJECT", (("ref", TEXT), ("name", TEXT)), STORE, "keep what a REF means in a bucket, too", streams_out=True),
    Verb("OBJECTWITHKEY", (("cid", CID_WORD), ("name", TEXT)), STORE, "keep an encrypted stream in a bucket",
         MAX_SMALL, streams_out=True),
    Verb("PRIVATEOBJECT", (("cid", CID_WORD), ("name", TEXT)), STORE, "keep a private file in a bucket", MAX_SMALL,
         streams_out=True),
    Verb("ENCRYPTS", (("bucket", TEXT),), STORE, "whether a bucket takes only encrypted objects"),
    Verb("SNAPSHOT", (("bucket", TEXT),), STORE, "pin all that is in a bucket as a directory", streams_out=True),
    Verb("CREATEBUCKET", (), STORE, "create a bucket", MAX_MESSAGE),
    Verb("DELETEBUCKET", (), STORE, "delete an empty bucket", MAX_MESSAGE),
    Verb("LISTOBJECTS", (), READ, "the objects with a key prefix, or all their versions", MAX_MESSAGE,
         streams_out=True),
    Verb("PUTOBJECTS", (("bucket", TEXT),), STORE, "store small files as objects", MAX_MESSAGE),
    Verb("PARITY", (), ADMINISTER, "show or change a bucket's parity setting", MAX_MESSAGE),
    Verb("KEYS", (), ADMINISTER, "make, list or remove access keys for the S3 gateway", MAX_MESSAGE),
    Verb("SIGNER", (), ADMINISTER | LOCAL, "an access key's rights and secret, for the S3 gateway",
         MAX_MESSAGE),
    Verb("KMS", (), ADMINISTER, "manage master keys, or get one for the S3 gateway", MAX_MESSAGE, streams_out=True),
    Verb("ALERTS", (("action", TEXT),), ADMINISTER, "say what was last sent, or send a test"),
    Verb("APPLY", (), ADMINISTER, "create buckets and access keys, and give them settings", MAX_MESSAGE,
         streams_out=True),
    Verb("KIT", (), ADMINISTER | LOCAL, "the node's configuration, secrets and keys", MAX_MESSAGE, streams_out=True),
    Verb("DUMP", (), ADMINISTER, "buckets, access keys, objects and versions as of one moment", streams_out=True),
    Verb("LOAD", (), ADMINISTER, "merge rows of a backup into the ledger", MAX_MESSAGE, streams_out=True),
    Verb("CONFLICTS", (), ADMINISTER, "list, restore or discard what only a discarded history had", MAX_MESSAGE,
         streams_out=True),
    Verb("LEADER", (), ADMINISTER, "transfer the leadership of the ledger", MAX_MESSAGE),
    Verb("ACCEPTLOSS", (), ADMINISTER, "give up metadata that is lost, and open the buckets again"),
    Verb("ACCEPT", (), ADMINISTER, "list or accept what a restore or a clock jump has left in doubt", MAX_MESSAGE),
    Verb("INVITE", (), ADMINISTER, "open an invitation for a machine that is to join", MAX_MESSAGE),
    Verb("JOIN", (("version", TEXT), ("name", TEXT)), Right.JOIN, "what a machine needs to be a member"),
    Verb("MIRRORS", (), ADMINISTER, "manage this cluster's copies of others", MAX_MESSAGE, streams_out=True),
    Verb("FOLLOW", (), Right.MIRROR, "rows and pins, or their changes, for a mirror", MAX_MESSAGE),
    Verb("PULL", (), Right.MIRROR, "the bytes of these blocks, for a mirror", MAX_MESSAGE, streams_out=True),
)
