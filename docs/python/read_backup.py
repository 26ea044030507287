"""Reads a Coracle backup in a folder, without a cluster or any Coracle program.

    read_backup.py /mnt/backups/main                      lists the bases
    read_backup.py /mnt/backups/main -k users             prints records for `coracle import`
    read_backup.py /mnt/backups/main -k users --base VERSION --key-file backup.key

Implements storage/backup/FORMAT.md, with `zstandard` and `cryptography` from requirements.txt.
Checks everything that it reads, and holds one data file in memory at a time. Leaves out expired
and erased keys. On damage it names the object and exits with 1: discard the output then.
"""

import argparse
import base64
import hashlib
import io
import itertools
import json
import math
import struct
import sys
import time
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import zstandard
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

DATA_FILE, FILE_LIST, MANIFEST = 1, 2, 3
KEY_MAX, VALUE_MAX, BLOCK_MAX, FILE_MAX, JSON_MAX = 4 << 10, 1 << 20, 2 << 20, 64 << 20, 512 << 20

# What a failed check or a malformed field raises.
DAMAGE = (ValueError, LookupError, TypeError, OSError, zstandard.ZstdError)

# How far the clocks of two nodes may differ.
CLOCK_BOUND_MS = 500

Json = dict[str, Any]
# By a prefix's length and hash, the time before which its records are erased.
Erased = dict[int, dict[bytes, float]]


class Unreadable(Exception):
    """An object that is missing, damaged or encrypted with another key."""


class Record(NamedTuple):
    keyspace: int
    key: bytes
    value: bytes
    version: int
    expires_at_ms: int


@contextmanager
def reading(path: Path) -> Iterator[None]:
    """Attributes errors to the file at `path`."""
    try:
        yield
    except DAMAGE as error:
        raise Unreadable(f"{path}: {error}") from error


def check(condition: bool, problem: str) -> None:
    if not condition:
        raise ValueError(problem)


def take(stream: io.BytesIO, size: int) -> bytes:
    data = stream.read(size)
    check(len(data) == size, "ends too early")
    return data


def crc(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(4, "little")


def varint(stream: io.BytesIO) -> int:
    number = 0
    for shift in range(0, 70, 7):
        byte = take(stream, 1)[0]
        number |= (byte & 0x7F) << shift
        if byte < 0x80 and number < 1 << 64:
            return number
    raise ValueError("a varint exceeds 64 bits")


def binary(text: str) -> bytes:
    return base64.b64decode(text, validate=True)


def derive(key: bytes, salt: bytes | None, info: bytes) -> bytes:
    return HKDF(SHA256(), 32, salt, info).derive(key)


def read_key(path: Path) -> bytes:
    with reading(path), path.open("rb") as file:
        key = file.read(1024)
        if len(key) != 32:
            encoding = "utf-16" if key[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig"
            text = key.decode(encoding, "replace").strip()
            standard = text.replace("-", "+").replace("_", "/").removesuffix("=") + "="
            key = bytes.fromhex(text) if len(text) == 64 else binary(standard)
        check(len(key) == 32, "a key must have 32 bytes: raw, in hex or in base64")
        return key


def decompress(frame: bytes, size: int) -> bytes:
    # The library allocates the size that the frame declares.
    check(zstandard.frame_content_size(frame) in (size, -1), "a block has the wrong size")
    content = zstandard.ZstdDecompressor().decompress(frame, size + 1, allow_extra_data=False)
    check(len(content) == size, "a block has the wrong size")
    return content


def parse_block(content: bytes) -> Iterator[Record]:
    stream, key = io.BytesIO(content), b""
    while stream.tell() < len(content):
        keyspace, shared, rest, value_size, expires_at_ms = (varint(stream) for _ in range(5))
        check(shared <= len(key), "a key shares more than the previous key has")
        check(shared + rest <= KEY_MAX and value_size <= VALUE_MAX, "a record is too large")
        version = int.from_bytes(take(stream, 8), "little")
        key = key[:shared] + take(stream, rest)
        yield Record(keyspace, key, take(stream, value_size), version, expires_at_ms)


class Backup:
    """The objects in a backup's folder. A base is named by its folder, relative to that one."""

    def __init__(self, root: Path, keys: list[bytes]) -> None:
        self.root = root
        self.keys = {derive(key, None, b"coracle backup key id")[:8]: key for key in keys}

    def bases(self) -> list[str]:
        """Lists the complete bases, oldest first."""
        manifests = self.root.glob(f"*/base/{'[0-9]' * 20}/manifest.crb")
        folders = sorted((path.parent.name, path.parent) for path in manifests)
        return [folder.relative_to(self.root).as_posix() for _, folder in folders]

    def warn_of_later(self, base: str) -> None:
        """Says that the base's series has deltas or was superseded, since this reads neither."""
        series = self.root / base.split("/")[0]
        for name, what in [("delta", "may hold later writes"), ("successor.crb", "supersedes it")]:
            if (series / name).exists():
                text = f"this is one base, and {series / name} {what}"
                print(f"warning: {text}: see `coracle backup export`", file=sys.stderr)

    def warn_of_newer(self, base: str) -> None:
        """Names the missing manifest of each newer base."""
        for folder in sorted(self.root.glob(f"*/base/{'[0-9]' * 20}")):
            if folder.name > base[-20:] and not (folder / "manifest.crb").exists():
                print(f"warning: {folder}/manifest.crb is missing", file=sys.stderr)

    def load(self, name: str, kind: int, reference: Json | None) -> io.BytesIO:
        limit = FILE_MAX if kind == DATA_FILE else JSON_MAX
        check((self.root / name).stat().st_size <= limit, "is too large")
        data = (self.root / name).read_bytes()
        if reference is not None:
            check(len(data) == int(reference["size"]), "has the wrong size")
            check(hashlib.sha256(data).digest() == binary(reference["sha256"]), "wrong SHA-256")
        return io.BytesIO(data)

    def read_header(self, stream: io.BytesIO, name: str, kind: int) -> tuple[bytes, AESGCM | None]:
        """Returns the header's hash and the cipher of the blocks."""
        header = take(stream, 12)
        magic, size, version = struct.unpack("<8sHH", header)
        check(magic == b"coracbak" and size >= 16, "is not a backup object")
        header += take(stream, size - 12)
        check(header[-4:] == crc(header[:-4]), "the header has the wrong checksum")
        check(version == 1, f"has format version {version}, which needs a newer reader")
        check(header[54:-4] == name.encode() and header[12] == kind, "is another object")
        digest = hashlib.sha256(header).digest()
        cipher, key_id, salt = header[13], header[14:22], header[22:54]
        if cipher == 0:
            check(not self.keys, "is not encrypted: omit --key-file if you trust it")
            check(key_id == bytes(8), "has a key id, but no cipher")
            return digest, None
        check(cipher == 1, f"has the unknown cipher {cipher}")
        check(key_id in self.keys, f"needs the key {key_id.hex()}: use --key-file")
        info = b"coracle backup object " + name.encode()
        return digest, AESGCM(derive(self.keys[key_id], salt, info))

    def blocks(self, name: str, kind: int, reference: Json | None) -> Iterator[bytes]:
        """Yields the content of each block of an object."""
        stream = self.load(name, kind, reference)
        digest, cipher = self.read_header(stream, name, kind)
        for number in itertools.count():
            head = take(stream, 9)
            stored, size, last = struct.unpack("<IIB", head)
            context, payload = digest + number.to_bytes(8, "little") + head, take(stream, stored)
            check(take(stream, 4) == crc(context + payload), f"block {number}: wrong checksum")
            check(size <= BLOCK_MAX and last <= 1, f"block {number} is malformed")
            if cipher is not None:
                try:
                    payload = cipher.decrypt(number.to_bytes(12, "little"), payload, context)
                except InvalidTag:
                    raise ValueError(f"block {number} is not authentic") from None
            yield decompress(payload, size)
            if last:
                break
        check(not stream.read(1), "continues after its last block")

    def document(self, name: str, kind: int, reference: Json | None) -> Any:
        text = bytearray()
        for content in self.blocks(name, kind, reference):
            text += content
            check(len(text) <= JSON_MAX, "is too large")
        return json.loads(text)

    def manifest(self, base: str) -> Json:
        name = f"{base}/manifest.crb"
        with reading(self.root / name):
            manifest: Json = self.document(name, MANIFEST, None)
            check(int(manifest["version"]) == int(base[-20:]), "belongs to another version")
            for field in ("id", "name"):
                values = [keyspace[field] for keyspace in manifest["keyspaces"]]
                check(len(set(values)) == len(values), f"two keyspaces have the same {field}")
            ids, position = {keyspace["id"] for keyspace in manifest["keyspaces"]}, 0
            for arc in manifest["arcs"]:
                start, end = int(arc["start"]), int(arc["end"]) or 1 << 64
                check(position == start < end, "the arcs have a gap or an overlap")
                check({it["keyspace"] for it in arc["keyspaces"]} <= ids, "unknown keyspace")
                check_inside(base, arc["list"])
                position = end
            check(position == 1 << 64, "the arcs do not cover the ring")
            return manifest

    def files(self, base: str, arc: Json) -> list[Json]:
        """Returns the entries of an arc's file list."""
        with reading(self.root / arc["list"]["name"]):
            files: list[Json] = self.document(arc["list"]["name"], FILE_LIST, arc["list"])["files"]
            records, sizes = Counter[int](), Counter[int]()
            stored, previous = int(arc["list"]["size"]), (-1, b"")
            for file in files:
                check_inside(base, file["object"])
                stored += int(file["object"]["size"])
                for keyspace, first, last, count, size in map(parse_part, file["parts"]):
                    check(previous < (keyspace, first) and first <= last, "parts are out of order")
                    previous = (keyspace, last)
                    records[keyspace] += count
                    sizes[keyspace] += size
            found = (len(files), stored, [(id, records[id], sizes[id]) for id in records])
            sums = [(t["keyspace"], int(t["records"]), int(t["bytes"])) for t in arc["keyspaces"]]
            expected = (int(arc["files"]), int(arc["stored_bytes"]), sums)
            check(found == expected, "its totals differ from the manifest's")
            return files

    def records(self, file: Json) -> Iterator[Record]:
        """Yields the records of a data file."""
        with reading(self.root / file["object"]["name"]):
            parts: dict[int, tuple[int, bytes, bytes, int, int]] = {}
            previous = (-1, b"")
            for content in self.blocks(file["object"]["name"], DATA_FILE, file["object"]):
                for record in parse_block(content):
                    keyspace, key = record.keyspace, record.key
                    check(previous < (keyspace, key), "records are out of order")
                    previous = (keyspace, key)
                    _, first, _, count, size = parts.get(keyspace, (keyspace, key, key, 0, 0))
                    size += len(key) + len(record.value)
                    parts[keyspace] = (keyspace, first, key, count + 1, size)
                    yield record
            listed = list(map(parse_part, file["parts"]))
            check(list(parts.values()) == listed, "its records differ from its file list")


def series_of(base: str) -> tuple[str, str]:
    """Returns the cluster of a base, and when its series began."""
    begun, _, cluster_id = base.split("/")[0].partition("-")
    return cluster_id, begun


def is_stray(base: str, bases: list[str]) -> bool:
    """Returns whether a later series of its cluster had a base by then, as after a recovery."""
    cluster_id, begun = series_of(base)
    earlier = (series_of(other) for other in bases if other[-20:] <= base[-20:])
    return any(other == cluster_id and later > begun for other, later in earlier)


def check_inside(base: str, reference: Json) -> None:
    folder, _, name = reference["name"].rpartition("/")
    check(folder == base and name.endswith(".crb"), "names an object outside of its base")


def parse_part(part: Json) -> tuple[int, bytes, bytes, int, int]:
    first, last = binary(part["first_key"]), binary(part["last_key"])
    return part["keyspace"], first, last, int(part["records"]), int(part["bytes"])


def erasures(backup: Backup, base: str, manifest: Json, keyspace: Json) -> Erased:
    """Collects the erasures of a keyspace from its base, and from each series' newest one."""
    own, newest = series_of(base), {}
    for other in reversed(backup.bases()):
        series = series_of(other)
        # After a recovery, any other series of the cluster may list an erasure that this one lacks.
        knows_more = other[-20:] > base[-20:] or (series[0] == own[0] and series != own)
        try:
            if knows_more and series not in newest:
                newest[series] = backup.manifest(other)["erasures"]
        except Unreadable as error:
            print(f"warning: {error}; keys that it lists as erased may appear", file=sys.stderr)
    erased: Erased = {}
    for (cluster_id, _), listed in [(own, manifest["erasures"]), *newest.items()]:
        for erasure in (it for it in listed if it["keyspace"]):
            scope, at_ms = erasure["keyspace"], int(erasure["erased_at_ms"])
            if at_ms >= int(manifest["taken_at_ms"]):
                applies, before_ms = scope["name"] == keyspace["name"], math.inf
            else:
                applies = (cluster_id, scope["id"]) == (manifest["cluster_id"], keyspace["id"])
                before_ms = at_ms - CLOCK_BOUND_MS
            if applies:
                hashes = erased.setdefault(erasure["prefix_length"], {})
                digest = binary(erasure["prefix_hash"])
                hashes[digest] = max(before_ms, hashes.get(digest, 0))
    return erased


def is_erased(record: Record, erased: Erased) -> bool:
    return any(
        record.version >> 16 < hashes.get(hashlib.sha256(record.key[:length]).digest(), 0)
        for length, hashes in erased.items()
    )


def to_json(data: bytes) -> dict[str, str]:
    try:
        return {"utf8": data.decode()}
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def print_bases(backup: Backup, bases: list[str]) -> None:
    for base in bases:
        manifest = backup.manifest(base)
        line = {field: manifest[field] for field in ("version", "cluster_id", "taken_at_ms")}
        print(json.dumps(line | {"keyspaces": [it["name"] for it in manifest["keyspaces"]]}))


def print_records(backup: Backup, base: str, name: str) -> None:
    manifest, now_ms = backup.manifest(base), time.time() * 1000
    keyspace = {it["name"]: it for it in manifest["keyspaces"]}.get(name)
    if keyspace is None:
        sys.exit(f"{base} has no keyspace {name}: omit --keyspace to list them")
    erased = erasures(backup, base, manifest, keyspace)
    for arc in manifest["arcs"]:
        for file in backup.files(base, arc):
            if all(part["keyspace"] != keyspace["id"] for part in file["parts"]):
                continue
            for record in backup.records(file):
                is_live = not 0 < record.expires_at_ms <= now_ms and not is_erased(record, erased)
                if record.keyspace == keyspace["id"] and is_live:
                    line: Json = {"key": to_json(record.key), "value": to_json(record.value)}
                    if record.expires_at_ms:
                        line["expires_at_ms"] = record.expires_at_ms
                    print(json.dumps(line))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path, help="the backup, including its name")
    parser.add_argument("-k", "--keyspace", help="print this keyspace instead of listing the bases")
    parser.add_argument("--base", type=int, help="the base's version (default: the newest)")
    parser.add_argument("--key-file", type=Path, action="append", default=[], help="repeatable")
    args = parser.parse_args()
    try:
        backup = Backup(args.folder, [read_key(path) for path in args.key_file])
        bases = [base for base in backup.bases() if args.base in (None, int(base[-20:]))]
        if not bases:
            sys.exit(f"{args.folder} has no such base: check the folder and --base")
        chosen = next(base for base in reversed(bases) if not is_stray(base, bases))
        if args.base is None:
            backup.warn_of_newer(chosen)
        if args.keyspace is None:
            print_bases(backup, bases)
        else:
            backup.warn_of_later(chosen)
            print_records(backup, chosen, args.keyspace)
    except Unreadable as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
