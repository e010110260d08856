"""The `--state` file: remembers what each key held at the last copy between Redis and a cluster.

Without it, a key that only one side has could be either new there, or deleted on the other side. It
is an SQLite database, so that memory stays bounded and an interruption damages nothing. It holds
the names of keys, which are often session ids, and digests in place of values.
"""

import hashlib
import os
import sqlite3
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.cli.exit_codes import CommandUsageError
from meshlb.redis.protocol.patterns import compiled
from meshlb.wire.backup import DATABASES, PAGE_KEYS, SavedValue

APPLICATION_ID: Final = int.from_bytes(b"mlb1")

SAMPLE_KEYS: Final = 50
"""The number of keys per database that are re-read during a pass, to notice if it is emptied."""

_SCHEMA: Final = f"""
BEGIN EXCLUSIVE;
PRAGMA application_id = {APPLICATION_ID};
CREATE TABLE IF NOT EXISTS copied (key PRIMARY KEY, digest, expires_at_ms, is_deleted)
    WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pending (key, digest, expires_at_ms, target);
CREATE TABLE IF NOT EXISTS server (run_id, ahead_ms);
CREATE TABLE IF NOT EXISTS cluster (digest);
CREATE TEMPORARY TABLE seen (key PRIMARY KEY) WITHOUT ROWID;
COMMIT;
"""


class KeyVersion(NamedTuple):
    """What a key held on one side at some time; without a digest, it did not exist."""

    digest: bytes = b""
    expires_at_ms: int = 0
    is_deleted: bool = False
    """Whether the other side is known to have deleted the key, rather than let it expire."""

    @classmethod
    def of(cls, value: SavedValue) -> "KeyVersion":
        """Return the version of a value that was just read."""
        return cls(value.digest, value.expires_at_ms)


class RedisRun(NamedTuple):
    """Identifies a Redis process by its INFO, so that the next pass notices a restart."""

    run_id: bytes = b""
    ahead_ms: int = 0
    """How far its clock is ahead of the cluster's."""


class CopyState:
    """Stores the version that each key had when it was last copied; raises `sqlite3.Error`."""

    def __init__(self, path: Path, database: int | None, patterns: Sequence[str] = ()) -> None:
        """Open or create the file, and lock it; `database` and `patterns` choose the keys."""
        self._patterns = tuple((it, compiled(os.fsencode(it))) for it in patterns or ("*",))
        self.unmatched = frozenset(patterns)
        """The `--match` patterns that have matched no key so far."""
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        found = os.fstat(descriptor)
        os.close(descriptor)
        if not stat.S_ISREG(found.st_mode) or found.st_mode & 0o077 or found.st_uid != os.geteuid():
            raise CommandUsageError(
                f"{path} will hold session ids, so it must be a file of yours with mode 600"
            )
        self._db = sqlite3.connect(path.absolute(), timeout=0)
        with ExitStack() as on_error:
            on_error.callback(self._db.close)
            self._db.execute("PRAGMA locking_mode = EXCLUSIVE")
            (application,) = self._db.execute("PRAGMA application_id").fetchone()
            if found.st_size and application != APPLICATION_ID:
                raise CommandUsageError(
                    f"{path} is not a state file of meshlb; choose another name"
                )
            self._db.executescript(_SCHEMA)
            self._db.create_function("is_chosen", 1, self.is_chosen)
            on_error.pop_all()
        self.prefix = b"" if database is None else bytes([database])
        self.databases = range(DATABASES) if database is None else range(database, database + 1)

    def is_chosen(self, key: bytes) -> bool:
        """Return whether this pass deals with `key`; it neither copies nor deletes other keys."""
        patterns = self._patterns if key.startswith(self.prefix) else ()
        matching = {text for text, pattern in patterns if pattern.fullmatch(key, 1)}
        self.unmatched -= matching
        return bool(matching)

    def close(self) -> None:
        """Close the file; what was not committed is dropped."""
        self._db.close()

    def swap_server(self, server: RedisRun) -> RedisRun:
        """Record this pass's Redis; return the previous pass's, or `server` if there was none."""
        row = self._db.execute("SELECT * FROM server").fetchone()
        self._db.execute("DELETE FROM server")
        self._db.execute("INSERT INTO server VALUES (?, ?)", server)
        return RedisRun(*row) if row else server

    def swap_cluster(self, name: str, fingerprint: str) -> bool:
        """Note the cluster of this pass, and return whether the last pass had another one."""
        digest = hashlib.blake2b((fingerprint + name).encode(), person=b"meshlb copy").digest()
        row = self._db.execute("SELECT * FROM cluster").fetchone()
        self._db.execute("DELETE FROM cluster")
        self._db.execute("INSERT INTO cluster VALUES (?)", (digest,))
        return row not in (None, (digest,))

    def get(self, key: bytes) -> KeyVersion:
        """Return what is remembered of `key`."""
        row = self._db.execute("SELECT * FROM copied WHERE key = ?", (key,)).fetchone()
        return KeyVersion(*row[1:]) if row else KeyVersion()

    def put(self, key: bytes, version: KeyVersion) -> None:
        """Remember a version, or forget `key` if it does not exist."""
        if version.digest:
            row = key, version.digest, _storable(version.expires_at_ms), version.is_deleted
            self._db.execute("REPLACE INTO copied VALUES (?, ?, ?, ?)", row)
        else:
            self._db.execute("DELETE FROM copied WHERE key = ?", (key,))

    def commit(self, pending: Iterable[SavedValue] = (), target: str = "") -> None:
        """Save all changes, and the values that are about to be written to `target`."""
        rows = ((it.key, it.digest, _storable(it.expires_at_ms), target) for it in pending)
        self._db.execute("DELETE FROM pending")
        self._db.executemany("INSERT INTO pending VALUES (?, ?, ?, ?)", rows)
        self._db.commit()

    def pending(self, target: str) -> dict[bytes, KeyVersion]:
        """Return the writes that an interrupted copy may or may not have made at `target`."""
        rows = self._db.execute("SELECT * FROM pending WHERE target = ?", (target,))
        return {row[0]: KeyVersion(*row[1:3]) for row in rows}

    def see(self, keys: Iterable[bytes]) -> None:
        """Note that the source has listed `keys`."""
        self._db.executemany("INSERT OR IGNORE INTO seen VALUES (?)", zip(keys))

    def seen(self) -> Iterator[list[bytes]]:
        """Yield the listed keys in sorted pages.

        Copied in Redis's random order, each key would rewrite a separate disk page on every node.
        """
        query, after = "SELECT key FROM seen WHERE key > ? ORDER BY key LIMIT ?", b""
        while page := [key for (key,) in self._db.execute(query, (after, PAGE_KEYS))]:
            yield page
            after = page[-1]

    def unseen(self) -> Iterator[list[bytes]]:
        """Yield in pages the remembered keys that the source has not listed."""
        start = self.prefix
        last = self.databases[-1]
        while page := self._keys(start, last, "key NOT IN seen ORDER BY key", PAGE_KEYS):
            yield page
            start = page[-1] + b"\0"

    def sample(self, database: int, now_ms: int) -> list[bytes]:
        """Return some random keys that both sides have, unless clients have deleted them."""
        alive = f"NOT is_deleted AND expires_at_ms NOT BETWEEN 1 AND {now_ms:d}"
        return self._keys(bytes([database]), database, f"{alive} ORDER BY random()", SAMPLE_KEYS)

    def _keys(self, start: bytes, last_database: int, clause: str, limit: int) -> list[bytes]:
        clause = f"is_chosen(key) AND {clause}"
        query = f"SELECT key FROM copied WHERE key >= ? AND key < ? AND {clause} LIMIT ?"
        rows = self._db.execute(query, (start, bytes([last_database + 1]), limit))
        return [key for (key,) in rows]


def _storable(at_ms: int) -> int:
    return min(at_ms, 2**63 - 1)
