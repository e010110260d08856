"""A Redis server as the source or the target of a copy.

This needs only ordinary commands, so that it works with hosted servers and can read from replicas.
The first byte of each key is the number of its database, so `key[1:]` is the name in Redis.
"""

import re
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain, groupby
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import click
from redis import Connection, ResponseError, SSLConnection

from meshlb.cli.backup.copy_state import RedisIdentity
from meshlb.cli.client import ClientTls
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.config.certificates.tls_policy import allowed_params
from meshlb.wire import backup
from meshlb.wire.backup import SavedValue, ValueWrite

TIMEOUT_S: Final = 60.0
CONNECT_TIMEOUT_S: Final = 10.0

TRIES_MAX: Final = 10
"""The most attempts to write a key that clients keep changing; then it is reported as failed."""

ARGUMENTS_MAX: Final = 1_000
"""The most elements in one command. A larger value takes several commands in one transaction."""

_READ_COMMANDS: Final = {
    "string": ("GET",),
    "hash": ("HGETALL",),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    "list": ("LRANGE", 0, -1),
    "stream": ("XRANGE", "-", "+"),
}
"""For each type, the command that reads a whole value, and its arguments after the key."""
_ADD_COMMANDS: Final = {"hash": "HSET", "set": "SADD", "zset": "ZADD", "list": "RPUSH"}
"""For each type of collection, the command that adds elements."""

Command = tuple[Any, ...]


class RedisStore:
    """Implements `ValueStore`; a failure of the server or the connection is a `RedisError`."""

    name = "Redis"

    def __init__(
        self, url: str, password: str | None, tls: ClientTls, now_ms: Callable[[], int]
    ) -> None:
        """Check the URL, without connecting; `now_ms` is the clock of all expiry times."""
        try:
            parts = urlsplit(url)
            port = parts.port or 6379
            database_match = re.fullmatch(r"/?|/([0-9]|1[0-5])", parts.path)
            if parts.password is not None:
                raise CommandUsageError(
                    "other users can read a password in the URL; put it in a --password-file"
                )
            # `encode` raises a `ValueError` for a malformed host name.
            is_redis = parts.scheme in ("redis", "rediss") and (parts.hostname or "").encode("idna")
            if not (is_redis and database_match) or parts.query or parts.fragment:
                raise ValueError
        except ValueError:  # The URL is not shown, as it may hold a password.
            raise CommandUsageError(
                "expected redis://[USER@]HOST[:PORT][/DATABASE] with a database from 0 to 15, or"
                " rediss:// for TLS"
            ) from None

        options: dict[str, Any] = {"host": parts.hostname, "port": port, "protocol": 2}
        options |= {"socket_timeout": TIMEOUT_S, "socket_connect_timeout": CONNECT_TIMEOUT_S}
        options |= {"username": unquote(parts.username or "") or None, "password": password}
        if parts.scheme == "rediss":
            options |= {"ssl_ca_certs": tls.ca, "ssl_certfile": tls.cert, "ssl_keyfile": tls.key}
            options |= {"ssl_cert_reqs": "required", "ssl_check_hostname": True}
            try:
                tls_params = allowed_params(is_server=False)
            except ValueError as error:
                raise CommandUsageError(str(error)) from None
            options |= {
                "ssl_ciphers": tls_params.ciphers,
                "ssl_min_version": tls_params.versions[0],
                # This flag of Python's default context refuses CAs without `keyUsage`.
                "ssl_exclude_verify_flags": [ssl.VERIFY_X509_STRICT],
            }
        elif any(tls):
            raise CommandUsageError("--redis-ca, --redis-cert and --redis-key need rediss://")

        connection_class: Any = SSLConnection if parts.scheme == "rediss" else Connection
        self._connection = connection_class(**options)
        self._now_ms = now_ms
        self._has_field_lifetimes = True
        """Whether fields may expire, as from Redis 7.4 on; False once HPTTL proves unknown."""
        self.database = None if database_match[1] is None else int(database_match[1])
        """The database that the URL names; None for all of them."""
        self.key_counts: dict[int, int] = {}
        """The number of keys in each database, or only in the one that the URL names."""
        self.memory_bytes = 0
        """The memory that the whole server uses; 0 if its INFO does not say."""

    def connect(self) -> RedisIdentity:
        """Log in, count the keys, and return the identity of the server."""
        self._execute(("PING",))
        now_ms = self._now_ms()
        # If the server refuses INFO, the text is empty.
        info_text = b"".join(
            reply for reply in self._execute_unchecked([("INFO",)]) if isinstance(reply, bytes)
        )
        if re.search(rb"cluster_enabled:1|_mode:sentinel|master_link_status:down", info_text):
            raise click.ClickException(
                "this is a Sentinel, a node of Redis Cluster or a replica without its master, so it"
                " does not have all keys; name a single master"
            )

        # Also count the keys of databases that meshlb lacks, so that the summary can report them.
        databases = {
            *range(backup.DATABASE_COUNT),
            *map(int, re.findall(rb"\ndb(\d+):keys", info_text)),
        }
        for database in sorted(databases) if self.database is None else [self.database]:
            if self._execute_unchecked([("SELECT", database)]) == [b"OK"]:
                (self.key_counts[database],) = self._execute(("DBSIZE",))
        if not self.key_counts:
            # Every SELECT has failed. Repeat one, to raise the server's own error.
            self._execute(("SELECT", self.database or 0))

        info_fields = dict(re.findall(rb"\n(\w+):(\w+)", info_text))
        used_memory = info_fields.get(b"used_memory", b"")
        self.memory_bytes = int(used_memory) if used_memory.isdigit() else 0
        time_us = info_fields.get(b"server_time_usec", b"")
        clock_offset_ms = int(time_us) // 1_000 - now_ms if time_us.isdigit() else 0
        return RedisIdentity(info_fields.get(b"run_id", b""), clock_offset_ms)

    def close(self) -> None:
        """Disconnect."""
        self._connection.disconnect()

    def count(self) -> int:
        """Return how many keys there were when `connect` ran."""
        return sum(self.key_counts.values())

    def scan(self) -> Iterator[Sequence[bytes]]:
        """Yield all keys in pages, from the databases that meshlb has too."""
        for database in filter(range(backup.DATABASE_COUNT).__contains__, self.key_counts):
            cursor = None
            while cursor != b"0":
                scan = ("SCAN", cursor or 0, "COUNT", backup.PAGE_KEYS)
                _, (cursor, names) = self._execute(("SELECT", database), scan)
                # SCAN may return a key more than once.
                yield [bytes([database]) + name for name in dict.fromkeys(names)]

    def read(self, keys: Sequence[bytes]) -> Iterator[Sequence[SavedValue]]:
        """Yield the values of `keys`, in pages whose size is estimated with MEMORY USAGE."""
        for database, group in groupby(keys, lambda key: key[0]):
            database_keys = [*group]
            self._execute(("SELECT", database))
            sizes = self._execute_unchecked([("MEMORY", "USAGE", key[1:]) for key in database_keys])

            page = list[bytes]()
            page_bytes = 0
            for key, size in zip(database_keys, sizes, strict=True):
                # The reply is not a number if the key is gone, or the server refuses the command.
                size_bytes = size if isinstance(size, int) else 0
                if size_bytes > backup.CONTENT_BYTES_MAX:
                    yield [SavedValue(key, fault="the value is too large")]
                    continue
                page.append(key)
                page_bytes += size_bytes
                if page_bytes >= backup.PAGE_BYTES:
                    yield self._read_page(page)
                    page = []
                    page_bytes = 0
            if page:
                yield self._read_page(page)

    def _read_page(self, keys: Sequence[bytes]) -> list[SavedValue]:
        """Read keys of one database, with one pipeline for their types and one for the values."""
        self._execute(("SELECT", keys[0][0]))
        type_replies = self._execute_unchecked([("TYPE", key[1:]) for key in keys])
        key_types = [
            reply.decode() if isinstance(reply, bytes) else reply for reply in type_replies
        ]

        commands: list[Command] = []
        for key, key_type in zip(keys, key_types, strict=True):
            if key_type in _READ_COMMANDS:
                commands += [
                    (_READ_COMMANDS[key_type][0], key[1:], *_READ_COMMANDS[key_type][1:]),
                    ("PTTL", key[1:]),
                ]
        now_ms = self._now_ms()
        replies = iter(self._execute_unchecked(commands))

        page = []
        fields_by_key: dict[bytes, Sequence[bytes]] = {}
        for key, key_type in zip(keys, key_types, strict=True):
            if key_type in _READ_COMMANDS:
                body = next(replies)
                ttl_ms = next(replies)
                if key_type == "hash" and isinstance(body, list):
                    fields_by_key[key] = body[::2]
                page.append(self._to_saved_value(key, key_type, body, ttl_ms, now_ms))
            elif isinstance(key_type, ResponseError):
                page.append(SavedValue(key, fault=str(key_type)))
            else:
                # The type of a key that does not exist is "none".
                fault = "" if key_type == "none" else f"meshlb lacks the type {key_type}"
                page.append(SavedValue(key, fault=fault))

        faults = self._field_lifetime_faults(fields_by_key) if self._has_field_lifetimes else {}
        return [SavedValue(it.key, fault=faults[it.key]) if it.key in faults else it for it in page]

    def _field_lifetime_faults(
        self, fields_by_key: Mapping[bytes, Sequence[bytes]]
    ) -> dict[bytes, str]:
        """Return a fault for each hash with a field that expires, which a copy would keep."""
        batches = [
            (key, fields[start : start + ARGUMENTS_MAX])
            for key, fields in fields_by_key.items()
            for start in range(0, len(fields), ARGUMENTS_MAX)
        ]
        commands = [("HPTTL", key[1:], "FIELDS", len(fields), *fields) for key, fields in batches]
        faults: dict[bytes, str] = {}
        for (key, _), reply in zip(batches, self._execute_unchecked(commands), strict=True):
            if not isinstance(reply, ResponseError):
                if any(ttl_ms >= 0 for ttl_ms in reply or ()):
                    faults[key] = "meshlb has no lifetimes of single fields"
            elif str(reply).startswith("unknown command"):
                self._has_field_lifetimes = False
            else:
                faults[key] = f"cannot tell whether its fields expire; allow HPTTL: {reply}"
        return faults

    def _to_saved_value(
        self, key: bytes, key_type: str, body: Any, ttl_ms: Any, now_ms: int
    ) -> SavedValue:
        """Convert the replies to a key's read command (`body`) and to PTTL into a `SavedValue`."""
        # The key has vanished since TYPE: PTTL says -2, or there is no content. Of the collections,
        # only a stream can exist while it is empty.
        if ttl_ms == -2 or body is None or (body == [] and key_type != "stream"):
            return SavedValue(key)

        stream_info = (
            self._execute_unchecked([("XINFO", "STREAM", key[1:])])[0]
            if key_type == "stream"
            else []
        )
        for reply in (body, ttl_ms, stream_info):
            if isinstance(reply, ResponseError):
                return SavedValue(key, fault=str(reply))

        if key_type == "hash":
            body = _pairs(body)
        elif key_type == "zset":
            body = ((member, float(score)) for member, score in _pairs(body))
        elif key_type == "stream":
            stream_info = dict(_pairs(stream_info))
            if stream_info[b"groups"]:
                return SavedValue(key, fault="meshlb has no consumer groups")
            body = (
                _parse_stream_id(stream_info[b"last-generated-id"]),
                [(_parse_stream_id(entry_id), fields) for entry_id, fields in body],
            )
        expires_at_ms = 0 if ttl_ms < 0 else now_ms + ttl_ms  # PTTL says -1 for no expiry.
        return SavedValue(key, backup.pack_content(key_type, body), expires_at_ms)

    def write(self, writes: Sequence[ValueWrite]) -> Sequence[str]:
        """Carry out the conditional `writes`, and return the outcome or error message of each."""
        groups = groupby(writes, lambda write: write.value.key[0])
        return [outcome for _, group in groups for outcome in self._write_transaction([*group])]

    def _write_transaction(self, writes: Sequence[ValueWrite], tries: int = 1) -> list[str]:
        """Write keys of one database in a transaction; after a WATCH conflict, retry in halves."""
        by_key = {write.value.key: write for write in writes}
        if (database := writes[0].value.key[0]) not in self.key_counts:
            return [f"Redis has no database {database}"] * len(writes)

        # Compare and swap: WATCH the keys, read them, and write those that have the expected value.
        self._execute(("SELECT", database), ("WATCH", *(key[1:] for key in by_key)))
        current_values = chain.from_iterable(self.read([*by_key]))
        # For each key, decide whether it is to be written, is already as wanted, or has changed.
        outcomes = {
            value.key: backup.decide_write(by_key[value.key], value) for value in current_values
        }
        values_to_write = (
            write.value for key, write in by_key.items() if outcomes[key] in backup.WRITING_OUTCOMES
        )
        self._execute(("MULTI",))
        commands = chain.from_iterable(map(self._write_commands, values_to_write))
        replies = self._execute(*commands, ("EXEC",))[-1]
        if replies is not None:
            _raise_first_error(replies)
            return [outcomes[key] for key in by_key]

        # EXEC has returned nil, so a client has changed one of the watched keys.
        if half := len(writes) // 2:
            return self._write_transaction(writes[:half]) + self._write_transaction(writes[half:])
        if tries < TRIES_MAX:
            return self._write_transaction(writes, tries + 1)
        return ["it changes all the time"]

    def _write_commands(self, value: SavedValue) -> Iterator[Command]:
        """Yield the commands that replace a key with `value`, or delete it if that is empty."""
        name = value.key[1:]
        if not value.content:
            yield "DEL", name
            return

        key_type, body = backup.unpack_content(value.content)
        if key_type == "string":
            yield "SET", name, body
        else:
            yield "DEL", name  # A collection is rebuilt from nothing.

        if key_type == "stream":
            last_id, entries = body
            yield from (
                ("XADD", name, b"%d-%d" % entry_id, *fields) for entry_id, fields in entries
            )
            if not entries:
                # Create an empty stream, by adding an entry and trimming it away.
                yield "XADD", name, "MAXLEN", 0, "0-1", "", ""
            yield "XSETID", name, b"%d-%d" % last_id

        element_count = len(body) if key_type in _ADD_COMMANDS else 0
        for start in range(0, element_count, ARGUMENTS_MAX):
            elements = body[start : start + ARGUMENTS_MAX]
            if key_type in ("hash", "zset"):
                # Flatten the pairs. ZADD takes the score before the member.
                elements = chain.from_iterable(
                    elements if key_type == "hash" else map(reversed, elements)
                )
            yield _ADD_COMMANDS[key_type], name, *elements

        if value.expires_at_ms:
            yield "PEXPIRE", name, min(value.expires_at_ms - self._now_ms(), 2**62)

    def _execute(self, *commands: Command) -> list[Any]:
        """Return the replies to a pipeline; raise the first error among them."""
        return _raise_first_error(self._execute_unchecked(commands))

    def _execute_unchecked(self, commands: Sequence[Command]) -> list[Any]:
        """Return the replies to a pipeline; an error is returned in its place instead of raised."""
        self._connection.send_packed_command(self._connection.pack_commands(commands))
        replies = []
        for _ in commands:
            try:
                replies.append(self._connection.read_response())
            except ResponseError as error:
                replies.append(error)
        return replies


def _raise_first_error(replies: list[Any]) -> list[Any]:
    for reply in replies:
        if isinstance(reply, ResponseError):
            raise reply
    return replies


def _pairs(items: Sequence[Any]) -> Iterator[tuple[Any, Any]]:
    return zip(items[::2], items[1::2], strict=True)


def _parse_stream_id(text: bytes) -> tuple[int, ...]:
    """Return the two numbers of a stream id such as `1526919030474-55`."""
    return tuple(map(int, text.split(b"-")))
