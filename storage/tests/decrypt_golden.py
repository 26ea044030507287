"""Decrypts the golden files with a second implementation, written from FORMAT.md alone."""

import re
import struct
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESGCMSIV
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

STORAGE = Path(__file__).resolve().parents[1]
GOLDEN = STORAGE / "tests/it/encrypted_v1"
STORAGE_KEY = bytes(range(32))
WRONG_KEY = bytes(32)
BLOCK = 4096
BATCH, ENTRY = 1, 2
TABLE_MAGIC = struct.pack("<Q", 0x88E241B785F4CFF7)


def derive(key: bytes, purpose: str, salt: bytes = b"") -> bytes:
    return HKDF(SHA256(), 32, salt, f"coracle storage {purpose}".encode()).derive(key)


def unwrap(storage_key: bytes) -> bytes:
    raw = (GOLDEN / "ENCRYPTION").read_bytes()
    magic, version, key_id, nonce, wrapped, crc = struct.unpack("<8sI8s12s48sI", raw)
    assert (magic, version, crc) == (b"coracenc", 1, zlib.crc32(raw[:80]))
    data_key = AESGCM(derive(storage_key, "wrap")).decrypt(nonce, wrapped, raw[:32])
    assert key_id == derive(storage_key, "key id")[:8]
    return data_key


def apply_keystream(data_key: bytes, salt: bytes, offset: int, data: bytes) -> bytes:
    counter, skip = divmod(offset, 16)
    aes = algorithms.AES(derive(data_key, "file", salt))
    stream = Cipher(aes, modes.CTR(counter.to_bytes(16, "big"))).decryptor()
    return stream.update(bytes(skip) + data)[skip:]


def read_file(data_key: bytes, path: Path) -> bytes:
    raw = path.read_bytes()
    return apply_keystream(data_key, raw[:32], 32, raw[32:])


def read_entries(data_key: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yields the replica, index and payload of each entry of the log."""
    cipher = AESGCMSIV(derive(data_key, "log"))
    for path in sorted(GOLDEN.glob("log/*.log")):
        raw = path.read_bytes()
        assert raw.startswith(b"coraclog")
        offset = batch_end = BLOCK
        while any(header := raw[offset : offset + 32]):
            crc, length, kind, replica, index = struct.unpack("<4xIIxB2xQQ", header)
            body = raw[offset + 32 : offset + 32 + length]
            assert zlib.crc32(body) == crc
            if kind == BATCH:
                batch_end = offset + int.from_bytes(body[8:12], "little")
            elif kind == ENTRY:
                associated = struct.pack("<QQ", index, replica) + body[:16]
                yield replica, index, cipher.decrypt(associated[:12], body[16:], associated)
            offset += 32 + length
            if offset == batch_end:
                offset += -offset % BLOCK


def is_refused(read: Callable[[], object]) -> bool:
    try:
        read()
    except InvalidTag:
        return True
    return False


def main() -> None:
    page = (STORAGE / "FORMAT.md").read_text(encoding="utf-8")
    vectors = re.findall(r"\| (\d+) \| `([0-9a-f]{72})` \|", page)
    assert vectors
    for offset, expected in vectors:
        assert apply_keystream(b"\1" * 32, b"\2" * 32, int(offset), bytes(36)).hex() == expected

    key = unwrap(STORAGE_KEY)
    note = b"This text is longer than two blocks."
    assert read_file(key, GOLDEN / "NOTE") == note
    assert list(read_entries(key)) == [(0x0102030405060708, i, bytes([i]) * 20) for i in (1, 2, 3)]

    store = {path.name: read_file(key, path) for path in (GOLDEN / "store").iterdir()}
    assert b"leveldb.BytewiseComparator" in store[store["CURRENT"].decode().strip()]
    tables = [content for name, content in store.items() if name.endswith(".sst")]
    assert all(table.endswith(TABLE_MAGIC) for table in tables)
    assert any(b"golden key" in table and b"stored value" in table for table in tables)

    assert is_refused(lambda: unwrap(WRONG_KEY))
    assert is_refused(lambda: list(read_entries(WRONG_KEY)))
    # Files have no tag, so a wrong key only yields other bytes.
    assert read_file(WRONG_KEY, GOLDEN / "NOTE") != note


if __name__ == "__main__":
    main()
