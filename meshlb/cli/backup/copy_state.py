"""The `--state` file: remembers what each key held at the last copy between Redis and a cluster.

Without it, a key that only one side has could be either new there, or deleted on the other side.
The file is an SQLite database, so that memory stays bounded and an interruption damages nothing. It
holds the names of keys, which are often session ids, and digests in place of values.

One run of the copy is called a pass. The first byte of each key is the number of its Redis
database.
"""

import hashlib
import os
import sqlite3
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.cli.exit_codes import CommandUsageError
from meshlb.redis.protocol.patterns import compile_glob
from meshlb.wire.backup import DATABASE_COUNT, PAGE_KEYS, SavedValue

APPLICATION_ID: Final = int.from_bytes(b"mlb1")
"""The number in SQLite's file header that marks a database as a state file of meshlb."""

SAMPLE_KEYS: Final = 50
"""The number of keys per Redis database that a pass re-reads, to notice if it is emptied."""

_SCHEMA: Final = f"""
BEGIN EXCLUSIVE;
PRAGMA application_id = {APPLICATION_ID};
CREATE TABLE IF NOT EXISTS copied (key PRIMARY KEY, digest, expires_at_ms, is_deleted)
    WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS conflicts (key, digest, expires_at_ms, store, PRIMARY KEY (key, store))
    WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pending (key, digest, expires_at_ms, target);
CREATE TABLE IF NOT EXISTS in_doubt (key PRIMARY KEY, target) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS server (run_id, ahead_ms);
CREATE TABLE IF NOT EXISTS cluster (digest);
CREATE TEMPORARY TABLE seen (key PRIMARY KEY) WITHOUT ROWID;
COMMIT;
"""
"""The tables of the file.

`copied` has the version of each key at its last copy, and `pending` the writes that are under way.
`in_doubt` has the keys that an interrupted pass may have written, and that its target lacks.
`conflicts` has the version on each side of the keys whose contents differed before the first pass.
`server` and `cluster` identify the two sides of the last pass. `seen` has the keys that the source
has listed in this pass.
"""


class KeyVersion(NamedTuple):
    """The content and expiry of a key on one side; an empty digest means that it did not exist."""

    digest: bytes = b""
    expires_at_ms: int = 0
    """The expiry time on the cluster's clock; 0 means never."""
    is_deleted: bool = False
    """Whether the other side is known to have deleted the key, rather than let it expire."""

    @classmethod
    def of(cls, value: SavedValue) -> KeyVersion:
        """Return the version of a value that was just read."""
        return cls(value.digest, value.expires_at_ms)


class RedisIdentity(NamedTuple):
    """Identifies a Redis process by its INFO, so that the next pass notices a restart."""

    run_id: bytes = b""
    ahead_ms: int = 0
    """How far the clock of Redis is ahead of the cluster's."""


class CopyState:
    """An open state file, with the version that each key had when it was last copied.

    Its methods may raise `sqlite3.Error`.
    """

    def __init__(self, path: Path, database: int | None, patterns: Sequence[str] = ()) -> None:
        """Open or create the file, and lock it.

        Args:
            path: the state file.
            database: the only Redis database to copy; None for all.
            patterns: the glob patterns of `--match`; without any, all keys are copied.
        """
        self._patterns = tuple(
            (pattern, compile_glob(os.fsencode(pattern))) for pattern in patterns or ("*",)
        )
        self.unmatched_patterns = frozenset(patterns)
        """The `--match` patterns that have matched no key so far."""

        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        file_stat = os.fstat(descriptor)
        os.close(descriptor)
        if (
            not stat.S_ISREG(file_stat.st_mode)
            or file_stat.st_mode & 0o077
            or file_stat.st_uid != os.geteuid()
        ):
            raise CommandUsageError(
                f"{path} will hold session ids, so it must be a file of yours with mode 600"
            )

        # With `timeout=0`, fail at once if another copy holds the lock.
        self._db = sqlite3.connect(path.absolute(), timeout=0)
        with ExitStack() as on_error:
            on_error.callback(self._db.close)
            self._db.execute("PRAGMA locking_mode = EXCLUSIVE")
            (application_id,) = self._db.execute("PRAGMA application_id").fetchone()
            if file_stat.st_size and application_id != APPLICATION_ID:
                raise CommandUsageError(
                    f"{path} is not a state file of meshlb; choose another name"
                )
            self._db.executescript(_SCHEMA)
            if not file_stat.st_size:
                # SQLite's `user_version` is 1 until the first pass has ended.
                self._db.execute("PRAGMA user_version = 1")
            self.is_first_pass = self._db.execute("PRAGMA user_version").fetchone() == (1,)
            self._db.create_function("is_chosen", 1, self.is_selected)
            on_error.pop_all()

        self.database_prefix = b"" if database is None else bytes([database])
        self.databases = (
            range(DATABASE_COUNT) if database is None else range(database, database + 1)
        )

    def is_selected(self, key: bytes) -> bool:
        """Return whether this pass deals with `key`; it neither copies nor deletes other keys."""
        patterns = self._patterns if key.startswith(self.database_prefix) else ()
        # Match from offset 1, after the number of the database.
        matching = {text for text, pattern in patterns if pattern.fullmatch(key, 1)}
        self.unmatched_patterns -= matching
        return bool(matching)

    def close(self) -> None:
        """Close the file; what was not committed is dropped."""
        self._db.close()

    def record_redis(self, server: RedisIdentity) -> RedisIdentity:
        """Record this pass's Redis; return the previous pass's, or `server` if there was none."""
        row = self._db.execute("SELECT * FROM server").fetchone()
        self._db.execute("DELETE FROM server")
        self._db.execute("INSERT INTO server VALUES (?, ?)", server)
        return RedisIdentity(*row) if row else server

    def record_cluster(self, name: str, fingerprint: str) -> bool:
        """Record this pass's cluster, and return whether the previous pass had a different one.

        `fingerprint` is an id of the cluster that survives the rotation of its secrets.
        """
        digest = hashlib.blake2b((fingerprint + name).encode(), person=b"meshlb copy").digest()
        row = self._db.execute("SELECT * FROM cluster").fetchone()
        self._db.execute("DELETE FROM cluster")
        self._db.execute("INSERT INTO cluster VALUES (?)", (digest,))
        return row not in (None, (digest,))

    def get(self, key: bytes) -> KeyVersion:
        """Return the version of `key` at its last copy; its digest is empty if there is none."""
        row = self._db.execute("SELECT * FROM copied WHERE key = ?", (key,)).fetchone()
        return KeyVersion(*row[1:]) if row else KeyVersion()

    def put(self, key: bytes, version: KeyVersion) -> None:
        """Remember `version` for `key`. A version with an empty digest forgets the key."""
        self._db.execute("DELETE FROM conflicts WHERE key = ?", (key,))
        self._db.execute("DELETE FROM in_doubt WHERE key = ?", (key,))
        if version.digest:
            row = key, version.digest, _clamp_to_int64(version.expires_at_ms), version.is_deleted
            self._db.execute("REPLACE INTO copied VALUES (?, ?, ?, ?)", row)
        else:
            self._db.execute("DELETE FROM copied WHERE key = ?", (key,))

    def get_conflict(self, key: bytes) -> dict[str, KeyVersion]:
        """Return the versions that `put_conflict` has saved; a later `put` removes them."""
        rows = self._db.execute("SELECT * FROM conflicts WHERE key = ?", (key,))
        return {row[3]: KeyVersion(*row[1:3]) for row in rows}

    def put_conflict(self, key: bytes, versions: Mapping[str, KeyVersion]) -> None:
        """Remember the different versions of `key` on the two sides, by the name of each store."""
        for store, version in versions.items():
            row = key, version.digest, _clamp_to_int64(version.expires_at_ms), store
            self._db.execute("REPLACE INTO conflicts VALUES (?, ?, ?, ?)", row)

    def end_pass(self) -> None:
        """Record that a pass has dealt with all keys, so that the next one is not the first."""
        self._db.execute("PRAGMA user_version = 0")
        self.commit()

    def commit(self, pending: Iterable[SavedValue] = (), target: str = "") -> None:
        """Save all changes, and replace the list of pending writes.

        `pending` are the values that are about to be written to the store named `target`. If the
        copy is interrupted, the next pass checks which of them have arrived.
        """
        rows = (
            (value.key, value.digest, _clamp_to_int64(value.expires_at_ms), target)
            for value in pending
        )
        self._db.execute("DELETE FROM pending")
        self._db.executemany("INSERT INTO pending VALUES (?, ?, ?, ?)", rows)
        self._db.commit()

    def pending(self, target: str) -> dict[bytes, KeyVersion]:
        """Return the writes that an interrupted copy may or may not have made at `target`."""
        rows = self._db.execute("SELECT * FROM pending WHERE target = ?", (target,))
        return {row[0]: KeyVersion(*row[1:3]) for row in rows}

    def put_in_doubt(self, key: bytes, target: str) -> None:
        """Remember that `key` may have been copied to `target` and deleted there, until a `put`."""
        self._db.execute("REPLACE INTO in_doubt VALUES (?, ?)", (key, target))

    def end_doubt_of_unseen(self, target: str) -> None:
        """Forget doubts about keys that neither side has; a later key of that name is a new one."""
        query = "SELECT key FROM in_doubt WHERE target = ? AND key NOT IN seen"
        rows = [row for row in self._db.execute(query, (target,)) if self.is_selected(row[0])]
        self._db.executemany("DELETE FROM in_doubt WHERE key = ?", rows)

    def is_in_doubt(self, key: bytes, target: str) -> bool:
        """Return whether `put_in_doubt` has recorded this."""
        query = "SELECT 1 FROM in_doubt WHERE key = ? AND target = ?"
        return self._db.execute(query, (key, target)).fetchone() is not None

    def mark_seen(self, keys: Iterable[bytes]) -> None:
        """Record that the source has listed `keys` in this pass."""
        # `zip` wraps each key in a tuple.
        self._db.executemany("INSERT OR IGNORE INTO seen VALUES (?)", zip(keys))

    def seen_keys(self) -> Iterator[list[bytes]]:
        """Yield the keys that the source has listed, in sorted pages.

        If they were copied in Redis's random order, each key would rewrite a separate disk page on
        every node.
        """
        query = "SELECT key FROM seen WHERE key > ? ORDER BY key LIMIT ?"
        last_key = b""
        while page := [key for (key,) in self._db.execute(query, (last_key, PAGE_KEYS))]:
            yield page
            last_key = page[-1]

    def unseen_keys(self) -> Iterator[list[bytes]]:
        """Yield in pages the keys that were copied before, but that the source no longer lists."""
        start = self.database_prefix
        last_database = self.databases[-1]
        while page := self._query_keys(
            start, last_database, "key NOT IN seen ORDER BY key", PAGE_KEYS
        ):
            yield page
            start = page[-1] + b"\0"  # The smallest possible key after the last one.

    def sample(self, database: int, now_ms: int) -> list[bytes]:
        """Return random copied keys that both sides should still have, unless they were deleted."""
        # An expiry time of 0 means never.
        expired = f"expires_at_ms BETWEEN 1 AND {now_ms:d}"
        expired_on_one_side = f"key IN (SELECT key FROM conflicts WHERE {expired})"
        alive = f"NOT (is_deleted OR {expired} OR {expired_on_one_side})"
        return self._query_keys(
            bytes([database]), database, f"{alive} ORDER BY random()", SAMPLE_KEYS
        )

    def _query_keys(self, start: bytes, last_database: int, clause: str, limit: int) -> list[bytes]:
        """Return selected keys from `start` to the end of `last_database` that fulfil `clause`."""
        clause = f"is_chosen(key) AND {clause}"
        query = f"SELECT key FROM copied WHERE key >= ? AND key < ? AND {clause} LIMIT ?"
        rows = self._db.execute(query, (start, bytes([last_database + 1]), limit))
        return [key for (key,) in rows]


def _clamp_to_int64(at_ms: int) -> int:
    """Limit a time to the largest integer that SQLite can store."""
    return min(at_ms, 2**63 - 1)
