"""Checksums for the values in LMDB: the last 8 bytes of each stored value are an xxh3_64 hash of key and value.

The checksum is added when a value is written, and verified at every read. A mismatch raises EnvironmentDamaged with the
table and the key.
"""

from xxhash import xxh3_64, xxh3_64_digest

from raftq.storage.errors import EnvironmentDamaged

CHECKSUM_BYTES = 8
#: From this value size on, hashing key and value incrementally is faster than concatenating them first.
LARGE_BYTES = 8 * 1024


def add_checksum(key: bytes, value: bytes) -> bytes:
    return value + digest(key, value)


def digest(key: bytes, value: bytes) -> bytes:
    """Return the checksum of a key and its value."""
    if len(value) < LARGE_BYTES:
        return xxh3_64_digest(key + value)
    hasher = xxh3_64(key)
    hasher.update(value)
    return hasher.digest()


def verify_checksum(table: str, key: bytes, stored: bytes) -> bytes:
    value = stored[:-8]
    if digest(key, value) != stored[-8:]:
        raise checksum_error(table, key)
    return value


def checksum_error(table: str, key: bytes) -> EnvironmentDamaged:
    return EnvironmentDamaged(f"table {table!r} is damaged: the value of key {key.hex()} does not match its checksum")
