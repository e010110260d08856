"""Backup files: the reader raises only `ArchiveError`, and accepts no file that was changed.

Input: the letter of a section, and its record. It is encrypted, so that it reaches the parsers.
"""

from collections.abc import Iterator
from io import BytesIO
from zlib import crc32

from meshlb.cli.backup.archive import ArchiveError, Section, verify, write_frames
from meshlb.model import (
    BackendName,
    BackendState,
    HashKey,
    KeySource,
    NodeName,
    PoolName,
    SessionKey,
)
from meshlb.wire import backup
from meshlb.wire.codec import encode
from meshlb.wire.messages import BackendOverride

KEY = bytes(range(32))
APP, S1 = PoolName("app"), BackendName("s1")
ORDER = BackendOverride(APP, S1, BackendState.DRAINING, 5, NodeName("lb-1"))
CLUSTER = backup.SavedCluster(HashKey(b"h" * 32), encode([ORDER]))
PIN = backup.SavedPin(SessionKey(b"k" * 16), APP, S1, KeySource.HEADER, 2, 2**42, 0)
BODIES = {
    "string": b"\0\xff",
    "hash": ((b"a", b"1"), (b"b", b"")),
    "set": (b"a", b"b"),
    "zset": ((b"a", 0.1), (b"b", float("-inf"))),
    "list": (b"b", b"a"),
    "stream": ((9, 1), (((7, 0), (b"a", b"1")),)),
}


def frames() -> Iterator[tuple[bytes, bytes]]:
    yield Section.CLUSTER, backup.CLUSTER_CODEC.pack(CLUSTER)
    yield Section.PINS, backup.PINS_CODEC.pack((PIN,))
    for kind, body in BODIES.items():
        value = backup.SavedValue(b"\3" + kind.encode(), backup.pack_content(kind, body), 2**42)
        yield Section.VALUES, backup.VALUES_CODEC.pack(backup.ValuePage((value,), 2**40))


def is_accepted(content: bytes) -> bool:
    try:
        verify(BytesIO(content), KEY)
    except ArchiveError:
        return False
    return True


def check(given: bytes) -> None:
    first = [] if given[:1] == Section.CLUSTER else [next(frames())]
    write_frames(file := BytesIO(), KEY, [*first, (given[:1], given[1:])])
    is_accepted(whole := file.getvalue())
    at = crc32(given) % len(whole)
    for changed in (given, whole[:at] + given, whole[:at] + given + whole[at + len(given) :]):
        assert changed == whole or not is_accepted(changed)


def seeds() -> Iterator[bytes]:
    yield from (section + record for section, record in frames())
    yield from (b"", b"e", b"v\xdd\xff\xff\xff\xff")
