#!/usr/bin/env python3
"""Rebuild files from the data directories of stopped nodes, without p2pfs: only Python's standard library.

    python3 recover.py CID DATA_DIR... > FILE       a file: its bytes
    python3 recover.py CID DATA_DIR...              a directory: a line `CID NAME` for each entry
    python3 recover.py s3://BUCKET[/PREFIX] FOLDER DATA_DIR...    the current objects, as files in a new FOLDER
    python3 recover.py --master-keys=FILE s3://... the same, and decrypts; FILE is from `p2pfs-cli s3 kms export`

Several data directories (of several nodes, copied or mounted here) are searched in turn for each block. Every block
that is named by its sha2-256 is checked; one of blake3 (suffix `.blake3`) only with the package `blake3` installed.
The folder of `p2pfs-cli s3 export` will do as a data directory, and so will each directory of `[storage] disks`: name
all of them. docs/internals/STORE.md explains the formats.

A missing or damaged block of erasure-coded content is rebuilt from any k blocks of its stripe. The stripe maps are
found through the catalog and the ledger, or else by reading the start of every block.

A bucket is read from the newest ledger.sqlite, ledger.jsonl or metadata/ledger.jsonl.* that has it; to choose, name
such a file among the data directories. Checksums of rows are verified only with the package `xxhash` installed. An
object whose key cannot be a path (`..`, `a` beside `a/b`), or that is encrypted with a client's key, goes to
FOLDER/p2pfs-renamed/; a line of JSON on standard output tells its key. The exit code is 1 if an object could not be
recovered.

Objects with SSE-S3 or SSE-KMS need `--master-keys` and the package `cryptography`. FILE is a recovery kit, an export
of the keys, or a node's file `master-keys`.
"""

import base64
import contextlib
import functools
import hashlib
import hmac
import json
import os
import re
import shutil
import sqlite3
import struct
import sys
import tempfile
from pathlib import Path
from urllib.parse import quote

try:
    import xxhash
except ImportError:
    xxhash = None

RENAMED = "p2pfs-renamed"
SUFFIXES = {0x12: "", 0x13: ".sha2-512", 0x1E: ".blake3"}
LEDGERS = ("ledger.sqlite", "ledger.jsonl", "metadata/ledger.jsonl.*")
RECORDS = ("catalog.jsonl", "ledger.jsonl", "metadata/*.jsonl.*")
MAP_START = b'{"code":"rs-cauchy-gf256",'
PACK_RECORD = re.compile(rb"\xf7pk1(?=.{8}(.{4})([\x12\x1e]\x20.{32}|\x13\x40.{64}))", re.DOTALL)
TABLE_ENTRY = re.compile(rb"(.{8})([\x12\x1e]\x20.{32}|\x13\x40.{64})", re.DOTALL)
SCAN_BYTES = 16 * 1024 * 1024
KEY_KINDS = ("master", "master-foreign")
MASTER_KEYS = {}
RECOVERY_KEYS = []
FOLDERS = []
STRIPES = {}
"""By leaf, the set of its stripes found so far: (k, leaves or pieces, their sizes, parity blocks)"""


class Lost(Exception):
    """Content that cannot be recovered"""


def varint(data, at):
    """(value, where it ends)"""
    value = shift = 0
    while True:
        value |= (data[at] & 127) << shift
        shift, at = shift + 7, at + 1
        if data[at - 1] < 128:
            return value, at


def fields(data):
    """(number, value) of each field of a protobuf message: int or bytes"""
    at = 0
    while at < len(data):
        key, at = varint(data, at)
        value, at = varint(data, at)
        if key & 7 == 2:
            value, at = data[at : at + value], at + value
        yield key >> 3, value


def cut(cid):
    """(codec, multihash) of a binary CID"""
    if cid[0] == 0x12:  # version 0
        return 0x70, cid
    codec, at = varint(cid, 1)
    return codec, cid[at:]


@functools.cache
def logged(folder):
    """By multihash, the small blocks that a crash left in the write-ahead log"""
    found = {}
    for path in sorted(folder.glob("recent/*")):
        data, at = path.read_bytes(), 0
        while at + 5 <= len(data) and data[at]:
            name, size = struct.unpack_from(">BI", data, at)
            at += 5 + name + size
            found.setdefault(data[at - size - name : at - size], data[at - size : at])
    return found


@functools.cache
def packed():
    """A temporary table of the records in all packs, also of removed ones: (multihash, path, offset, size)"""
    db = sqlite3.connect("")
    db.execute("CREATE TABLE records (multihash, path, offset, size)")
    for path in (path for folder in FOLDERS for path in sorted(folder.glob("packs/*.pack"))):
        with contextlib.suppress(FileNotFoundError):
            end = path.stat().st_size
            rows = ((name, bytes(path), *place) for name, *place in listed(path, end) or scanned(path, end))
            db.executemany("INSERT INTO records VALUES (?, ?, ?, ?)", rows)
    db.execute("CREATE INDEX by_hash ON records (multihash)")
    return db


def listed(path, end):
    """(multihash, offset, size) of each block in the table with which a pack ends; nothing if that is not intact"""
    count, start = struct.unpack(">II", salvaged(path, max(0, end - 8), 8).rjust(8))
    table = salvaged(path, start, end - start) if 0 < end - start < 2**22 else b""
    listing = table[50 + 4 * count : -8]
    if not table.startswith(b"\xf7pk1") or table[18:50] != hashlib.sha256(listing).digest():
        return []
    entries = ((it[2], *struct.unpack(">II", it[1])) for it in TABLE_ENTRY.finditer(listing))
    return [(name, offset + 16 + len(name), size) for name, offset, size in entries]


def scanned(path, end):
    """The same from the headers of the records, for which the whole pack is read"""
    for start in range(0, end, SCAN_BYTES):
        for it in PACK_RECORD.finditer(salvaged(path, start, SCAN_BYTES + 100)):
            if it.start() < SCAN_BYTES:
                yield it[2], start + it.end(2), int.from_bytes(it[1], "big")


def salvaged(path, start, size):
    """A range of a file, with zeros for what cannot be read"""
    data = bytearray()
    try:
        with open(path, "rb", buffering=0) as file:
            end = min(start + size, file.seek(0, os.SEEK_END))
            for at in range(start, end, 4096):
                try:
                    file.seek(at)
                    data += file.read(min(4096, end - at))
                except OSError as error:
                    sys.stderr.write(f"unreadable part of {os.fsdecode(path)}: {error}\n")
                data += bytes(min(at + 4096, end) - start - len(data))
    except OSError as error:
        sys.stderr.write(f"unreadable pack: {error}\n")
    return bytes(data)


def is_block(multihash, data):
    """Do the bytes have this hash?"""
    if multihash[0] == 0x1E:
        import blake3

        return blake3.blake3(data).digest() == multihash[2:]
    return (hashlib.sha512 if multihash[0] == 0x13 else hashlib.sha256)(data).digest() == multihash[2:]


def stored(multihash):
    """The bytes of a good copy of the block, or None"""
    code, digest = multihash[0], multihash[2:]
    if code == 0:  # identity: the bytes stand in the name
        return digest
    name = digest.hex() + SUFFIXES[code]
    for path in (folder / part / name for folder in FOLDERS for part in (f"blocks/{name[:3]}", "incoming")):
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            continue
        except OSError as error:
            sys.stderr.write(f"unreadable copy: {error}\n")
            continue
        if is_block(multihash, data):
            return data
        sys.stderr.write(f"bad copy: {path}\n")
    for place in packed().execute("SELECT path, offset, size FROM records WHERE multihash = ?", (multihash,)):
        if is_block(multihash, data := salvaged(*place)):
            return data
        if any(data[:4096]):  # a removed block leaves a hole
            sys.stderr.write(f"bad copy: {name} in {os.fsdecode(place[0])}\n")
    for folder in FOLDERS:
        if multihash in logged(folder) and is_block(multihash, logged(folder)[multihash]):
            return logged(folder)[multihash]
    return None


def times(a, b):
    """The product in GF(2^8) with the polynomial 0x11d"""
    product = 0
    while b:
        product ^= a * (b & 1)
        a, b = a << 1 ^ 0x11D * (a >> 7), b >> 1
    return product


@functools.cache
def products(factor):
    """The table with which bytes.translate multiplies by the factor"""
    return bytes(times(factor, value) for value in range(256))


def inverse(a):
    """1 / a"""
    return products(a).index(1)


def add_multiple(data, factor, other):
    """data + factor * other, byte by byte; `other` may be shorter"""
    total = int.from_bytes(data, "little") ^ int.from_bytes(other.translate(products(factor)), "little")
    return total.to_bytes(len(data), "little")


@functools.lru_cache(maxsize=8)
def decode(stripe):
    """{multihash: bytes, not checked} of the stripe's missing leaves; empty if too few blocks are left"""
    k, leaves, sizes, parity = stripe
    found = [stored(leaf) for leaf in leaves]
    missing = [j for j, data in enumerate(found) if data is None]
    rows = []  # equations: the factor of each missing leaf, and then the bytes of their sum
    for r, data in enumerate(map(stored, parity)):
        if data is not None:
            for j, leaf in enumerate(found):
                data = add_multiple(data, inverse((k + r) ^ j), leaf or b"")
            rows.append(bytes(inverse((k + r) ^ j) for j in missing) + data)
    if len(rows) < len(missing):
        return {}
    for i in range(len(missing)):  # Gauss-Jordan elimination; in a Cauchy matrix no pivot is 0
        unit = rows[i].translate(products(inverse(rows[i][i])))
        rows = [unit if n == i else add_multiple(row, row[i], unit) for n, row in enumerate(rows)]
    return {leaves[j]: rows[i][len(missing) :][: sizes[j]] for i, j in enumerate(missing)}


def leaf_of(stripe, multihash):
    """The bytes, not checked, of a missing leaf of the stripe, or of the leaf whose pieces it has"""
    if multihash in stripe[1]:
        return decode(stripe)[multihash]
    return b"".join((stored(piece) or decode(stripe)[piece])[6 + len(multihash) :] for piece in stripe[1])


def read_map(data):
    """Add the stripes of a map block to STRIPES, and return the blocks of the maps that it links"""
    def linked(link):
        return cut(binary(link["/"]))[1]

    try:
        content = json.loads(data) if data and data.startswith(MAP_START) else {"maps": [], "stripes": []}
        for it in content["stripes"]:
            leaves, sizes = zip(*((linked(link), size) for link, size in it["leaves"]), strict=True)
            for leaf in [linked(it["cut"])] if "cut" in it else leaves:
                STRIPES.setdefault(leaf, set()).add((it["k"], leaves, sizes, tuple(map(linked, it["parity"]))))
        return [linked(link) for link in content["maps"]]
    except (ValueError, LookupError, TypeError, RecursionError):  # damaged, or content that only begins like a map
        return []


@functools.cache
def map_search():
    """The one search for stripe maps. It pauses after each, and goes on when another stripe is needed."""
    seen = set()
    for path in (path for folder in FOLDERS for pattern in RECORDS for path in folder.glob(pattern)):
        with contextlib.suppress(OSError), path.open("rb") as file:
            for line in file:
                pending = [cut(binary(it.decode()))[1] for it in re.findall(rb"\+\d+,(baguqeera[a-z2-7]{52})", line)]
                while pending:
                    if (multihash := pending.pop()) not in seen:
                        seen.add(multihash)
                        pending += read_map(stored(multihash))
                        yield True
    sys.stderr.write("searching all blocks for stripe maps\n")
    for path, offset, size in packed().execute("SELECT path, offset, size FROM records"):
        if salvaged(path, offset, len(MAP_START)) == MAP_START:
            read_map(salvaged(path, offset, size))
            yield True
    for folder in FOLDERS:
        for data in logged(folder).values():
            read_map(data)
        yield True
        for path in (path for pattern in ("blocks/*/*", "incoming/*") for path in folder.glob(pattern)):
            with contextlib.suppress(OSError), path.open("rb") as file:
                if file.read(len(MAP_START)) == MAP_START:
                    read_map(MAP_START + file.read())
                    yield True


def rebuilt(multihash):
    """The bytes of a leaf from the other blocks of one of its stripes, checked; or None"""
    tried = set()
    while True:
        for stripe in STRIPES.get(multihash, set()) - tried:
            tried.add(stripe)
            with contextlib.suppress(ValueError, LookupError, TypeError, OverflowError):  # a damaged map
                if is_block(multihash, data := leaf_of(stripe, multihash)):
                    return data
        if not next(map_search(), False):
            return None


def block(multihash):
    """The block's bytes, checked"""
    if (data := stored(multihash)) is None and (data := rebuilt(multihash)) is None:
        name = multihash[2:].hex() + SUFFIXES[multihash[0]]
        reason = ", and too few other blocks of its stripe" if multihash in STRIPES else ""
        raise Lost(f"no good copy of block {name} in {', '.join(map(str, FOLDERS))}{reason}")
    return data


def text(cid):
    """A binary CID as text, version 1"""
    codec, multihash = cut(cid)
    return "b" + base64.b32encode(bytes([1, codec]) + multihash).decode().lower().rstrip("=")


def write(cid, out):
    """A file's bytes, in order; or a directory's entries"""
    codec, multihash = cut(cid)
    data = block(multihash)
    if codec == 0x55:  # a leaf
        out.write(data)
        return
    node = list(fields(data))
    links = [dict(fields(value)) for number, value in node if number == 2]
    inner = dict(fields(next(value for number, value in node if number == 1)))
    kind = inner[1]  # 0, 2: file; 1: directory; 4: symlink; 5: directory in shards
    if kind in (0, 2, 4):
        out.write(inner.get(2, b""))
        for link in links:
            write(link[1], out)
    for link in links if kind in (1, 5) else []:
        name = link[2][2:] if kind == 5 else link[2]
        if name:
            out.write(text(link[1]).encode() + b" " + name + b"\n")
        else:
            write(link[1], out)


def binary(cid):
    """A CID in base32 as bytes"""
    return base64.b32decode(cid[1:].upper() + "=" * (-len(cid[1:]) % 8))


def check_row(row):
    """Raises ValueError unless kind, bucket, key, version, seq and value have the checksum that follows them"""
    joined = "\0".join(map(str, row[:6])).encode("utf-8", "surrogatepass")
    if len(row) != 7 or (xxhash and xxhash.xxh3_64_intdigest(joined) % 2**63 != row[6]):
        raise ValueError("a row does not match its checksum")


def ledger_lines(file):
    """Each whole line with False; then, for a copy on a disk, the later ones in the tails of all disks with True"""
    seq, later = 0, {}
    for line in file:
        if line.endswith(b"\n"):  # or else the node was writing it
            seq = json.loads(line)["seq"] if line.startswith(b"{") else seq
            yield line, False
    for manifest in Path(file.name).parent.glob("manifest.?"):
        for line in (it for folder in FOLDERS for tail in folder.glob("metadata/tail.?") for it in lines_of(tail)):
            with contextlib.suppress(ValueError, LookupError, TypeError):  # most are partly overwritten
                batch = json.loads(line)
                if batch["sequence"] > json.loads(lines_of(manifest)[0])["covered"]:
                    later.update((it["seq"], it["lines"]) for it in batch["ledger"] if it["seq"] > seq)
    yield from ((line, True) for number in sorted(later) for line in later[number].splitlines())


def lines_of(path):
    """The lines of a small file"""
    return path.read_bytes().splitlines()


def read_jsonl(path, bucket):
    """(number of the last change, {(kind, key): value} of the bucket and its objects), as of the last checkpoint"""
    seq, rows, pending, checksums = None, {}, {}, {}
    with path.open("rb") as file:
        header = json.loads(file.readline())
        if (header["format"], header["version"]) != ("p2pfs-ledger", 1):
            raise ValueError("not a ledger of version 1")
        digest = 0
        for line, is_in_tail in ledger_lines(file):
            row = json.loads(line)
            if isinstance(row, dict):
                if row["digest"] != digest % 2**63:
                    if is_in_tail:
                        sys.stderr.write(f"the changes after {seq} cannot be added to {path}: one is missing\n")
                        break
                    raise ValueError("rows are missing before a checkpoint")
                rows.update(pending)
                seq, pending = row["seq"], {}
                continue
            check_row(row)
            place = tuple(row[:4])
            digest -= checksums.pop(place, 0)
            if row[5] is not None:
                checksums[place] = row[6]
                digest += row[6]
            if place[:2] == ("object", bucket) or place[:3] == ("bucket", "", bucket) or row[0] in KEY_KINDS:
                pending[row[0], row[2]] = row[5]
    if seq is None:
        raise ValueError("it has no checkpoint")
    return seq, {place: value for place, value in rows.items() if value is not None}


def read_sqlite(path, bucket):
    """As read_jsonl. It reads a copy, because SQLite changes a file that a crash left with its log."""
    with tempfile.TemporaryDirectory() as temp:
        copy = Path(temp) / "ledger"
        shutil.copyfile(path, copy)
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(f"{path}-wal", f"{copy}-wal")
        with contextlib.closing(sqlite3.connect(copy)) as db:
            level = db.execute("SELECT value FROM meta WHERE key = 'level'").fetchone()
            has_checksums = db.execute("PRAGMA user_version").fetchone()[0] > 1
            select = f"SELECT kind, bucket, key, version, seq, value{', checksum' * has_checksums} FROM rows WHERE "  # noqa: S608
            rows = {}
            wanted = "kind = 'object' AND bucket = ?", "kind = 'bucket' AND bucket = '' AND key = ?"
            for where in (*wanted, f"kind IN {KEY_KINDS} AND ? NOT NULL"):
                for row in db.execute(select + where, (bucket,)):
                    if has_checksums:
                        check_row(row)
                    rows[row[0], row[2]] = row[5]
            count = db.execute("SELECT rows FROM usage WHERE kind = 'object' AND bucket = ?", (bucket,)).fetchone()
            if sum(kind == "object" for kind, _ in rows) != (count[0] if count else 0):
                raise ValueError("rows are missing")
            return json.loads(level[0])[0] if level else 0, rows


def read_bucket(bucket, ledgers):
    """{key: value} from the newest of the ledgers that has the bucket"""
    newest = None
    for path in ledgers:
        try:
            seq, rows = (read_jsonl if ".jsonl" in path.suffixes[-2:] else read_sqlite)(path, bucket)
        except (OSError, ValueError, LookupError, TypeError, sqlite3.Error) as error:
            sys.stderr.write(f"cannot use {path}: {error}\n")
            continue
        if ("bucket", bucket) in rows and (newest is None or seq > newest[0]):
            newest = seq, path, rows
    if newest is None:
        raise Lost(f"no readable ledger has the bucket {bucket}")
    sys.stderr.write(f"using {newest[1]}, as of change {newest[0]}\n")
    for (kind, fingerprint), value in newest[2].items():
        if kind in KEY_KINDS and RECOVERY_KEYS:
            open_escrow(fingerprint, json.loads(value).get("escrow", []))
    return {key: value for (kind, key), value in newest[2].items() if kind == "object"}


def open_escrow(fingerprint, wraps):
    """A ledger has each master key wrapped under the secrets of a kit"""
    from cryptography.hazmat.primitives import keywrap

    for key in RECOVERY_KEYS:
        for wrap in wraps:
            with contextlib.suppress(keywrap.InvalidUnwrap):
                MASTER_KEYS[fingerprint] = keywrap.aes_key_unwrap(key, base64.b64decode(wrap))


def move_to_key(part, target, key):
    """Give the file its key as a path below the target; False if that is not safe, or not possible"""
    is_folder = key.endswith("/") and not part.stat().st_size
    names = (key[:-1] if is_folder else key).split("/")
    if any(name in ("", ".", "..") for name in names) or names[0].casefold() == RENAMED:
        return False
    path = target.joinpath(*names)
    try:
        (path if is_folder else path.parent).mkdir(parents=True, exist_ok=True)
        if not is_folder:
            path.touch(exist_ok=False)  # on some file systems, different keys are the same name
            part.replace(path)
    except (OSError, ValueError):
        return False
    return True


def read_master_keys(path):
    """Each line has a key and its fingerprint. A recovery kit has such lines too, and secrets."""
    data = Path(path).read_bytes()
    if b'"p2pfs-recovery-kit"' in data:
        kit = json.loads(data)
        files = map(base64.b64decode, [*kit["files"].values(), kit.get("recovery_secret", "")])
        secrets = [*(it.encode() for it in kit["secrets"]), *files]
        RECOVERY_KEYS.extend(hmac.digest(it, b"p2pfs 1 recovery key", "sha256") for it in secrets)
    for material, fingerprint in re.findall(rb"([0-9a-f]{64}) ([0-9a-f]{32})", data):
        MASTER_KEYS[fingerprint.decode()] = bytes.fromhex(material.decode())
    if not MASTER_KEYS and not RECOVERY_KEYS:
        raise Lost(f"{path} has no master keys; a file with --passphrase cannot be read here")


def decrypt(part, value):
    """Replace the ciphertext with the plaintext: a stream in Tink's AES256_GCM_HKDF_1MB for each part of the object"""
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives import hashes, keywrap
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    seal, plain = value["seal"], part.with_name("plain")
    if seal["master"] not in MASTER_KEYS:
        raise Lost(f"the file lacks its master key, {seal['master']}")
    runs = [[it, 1] if isinstance(it, int) else it for it in value.get("parts") or [seal.get("size", 0)]]
    try:
        key = keywrap.aes_key_unwrap(MASTER_KEYS[seal["master"]], base64.b64decode(seal["wrapped"]))
        binding = bytes.fromhex(seal.get("binding", ""))
        mac_key = HKDF(hashes.SHA256(), 32, binding, b"p2pfs 1 s3 parts").derive(key)
        text = " ".join([value["cid"], *(f"{size}*{count}" for size, count in runs)])
        if binding and hmac.new(mac_key, text.encode(), "sha256").hexdigest() != seal.get("mac"):
            raise Lost("its parts are not those with which it was completed")
        with part.open("rb") as source, plain.open("wb") as file:
            for left in (size for size, count in runs for _ in range(count)):
                header, number = source.read(40), 0
                if header[1:9] == b"p2pfs1mp" and header[9:17] != binding:
                    raise Lost("its row lacks the MAC of its parts")
                cipher = AESGCM(HKDF(hashes.SHA256(), 32, header[1:33], b"").derive(key))
                while left or not number:
                    length = min(left, 2**20 - 16 - (0 if number else 40))
                    nonce = header[33:] + number.to_bytes(4, "big") + bytes([length == left])
                    file.write(cipher.decrypt(nonce, source.read(length + 16), None))
                    left, number = left - length, number + 1
        plain.replace(part)
    except (InvalidTag, keywrap.InvalidUnwrap, TypeError, ValueError):
        raise Lost("it cannot be decrypted: its row or its master key is damaged") from None
    finally:
        plain.unlink(missing_ok=True)


def recover_object(target, key, value):
    """A file appears only when it is complete"""
    part = target / RENAMED / "part"
    try:
        with part.open("wb") as file:
            write(binary(value["cid"]), file)
        if part.stat().st_size != value.get("size", 0):
            raise Lost(f"its content has {part.stat().st_size} bytes, and its row says {value.get('size', 0)}")
        seal, reason = value.get("seal", {}), ""
        if "master" in seal:
            if not MASTER_KEYS:  # the ciphertext would be useless without the wrapped key in its row
                raise Lost("it is encrypted; give --master-keys")
            decrypt(part, value)
        elif seal:
            reason = "encrypted with the client's key (SSE-C)"
        os.utime(part, (value["at"] / 1000,) * 2)
        if reason or not move_to_key(part, target, key):
            name = key.encode("utf-8", "surrogatepass")
            unique = hashlib.sha256(name).hexdigest()[:32]
            path = part.replace(part.with_name(f"{unique}-{quote(name, safe='')[-150:]}"))
            reason = reason or "the key cannot be a path"
            sys.stdout.write(json.dumps({"key": key, "path": str(path), "reason": reason}) + "\n")
    finally:
        part.unlink(missing_ok=True)


def recover_bucket(name, target, sources):
    """The number of objects that are lost"""
    bucket, _, prefix = name[len("s3://") :].partition("/")
    FOLDERS.extend(dict.fromkeys(path.parent if path.is_file() else path for path in sources))
    ledgers = [path for path in sources if path.is_file()] or [
        path for folder in FOLDERS for pattern in LEDGERS for path in sorted(folder.glob(pattern))
    ]
    objects = read_bucket(bucket, ledgers)
    if target.exists() and any(target.iterdir()):  # so nothing is overwritten, and no link leads out of it
        raise Lost(f"{target} is not empty; name a new folder")
    target.mkdir(0o700, parents=True, exist_ok=True)
    (target / RENAMED).mkdir()
    keys = sorted((key for key in objects if key.startswith(prefix)), reverse=True)  # `a/b` gets its path before `a`
    lost = 0
    for key in keys:
        try:
            recover_object(target, key, json.loads(objects[key]))
        except (Lost, ImportError, ValueError, LookupError, TypeError) as error:
            sys.stderr.write(f"lost: {json.dumps(key)}: {error}\n")
            lost += 1
    if not any((target / RENAMED).iterdir()):
        (target / RENAMED).rmdir()
    sys.stderr.write(f"recovered {len(keys) - lost} of {len(keys)} objects\n")
    return lost


def main(what="", *paths):
    """The exit code, or a message"""
    try:
        if what.startswith("--master-keys=") and paths:
            read_master_keys(os.path.expanduser(what.partition("=")[2]))
            what, *paths = paths
        if what.startswith("s3://") and len(paths) > 1:
            return 1 if recover_bucket(what, Path(paths[0]), [Path(path) for path in paths[1:]]) else 0
        if not what or what.startswith(("s3://", "-")):
            return __doc__
        if not what.startswith("b"):
            return "the CID has to be in base32, as `p2pfs-cli` prints it: it begins with b"
        FOLDERS.extend(map(Path, paths))
        write(binary(what), sys.stdout.buffer)
    except (Lost, OSError) as error:
        return str(error)
    return 0


sys.exit(main(*sys.argv[1:]))
