"""A Redis server as the source or the target of a copy.

It needs only ordinary commands, so that it works with hosted servers, and reads from replicas.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, groupby
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import click
from redis import Connection, ResponseError, SSLConnection

from meshlb.cli.backup.copy_state import RedisRun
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

_READ: Final = {
    "string": ("GET",),
    "hash": ("HGETALL",),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    "list": ("LRANGE", 0, -1),
    "stream": ("XRANGE", "-", "+"),
}
_ADD: Final = {"hash": "HSET", "set": "SADD", "zset": "ZADD", "list": "RPUSH"}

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
            port, path = parts.port or 6379, re.fullmatch(r"/?|/([0-9]|1[0-5])", parts.path)
            if parts.password is not None:
                raise CommandUsageError(
                    "other users can read a password in the URL; put it in a --password-file"
                )
            is_redis = parts.scheme in ("redis", "rediss") and (parts.hostname or "").encode("idna")
            if not (is_redis and path) or parts.query or parts.fragment:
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
                params = allowed_params(is_server=False)
            except ValueError as error:
                raise CommandUsageError(str(error)) from None
            options |= {"ssl_ciphers": params.ciphers, "ssl_min_version": params.versions[0]}
        elif any(tls):
            raise CommandUsageError("--redis-ca, --redis-cert and --redis-key need rediss://")
        kind: Any = SSLConnection if parts.scheme == "rediss" else Connection
        self._connection = kind(**options)
        self._now_ms = now_ms
        self.database = None if path[1] is None else int(path[1])
        self.sizes: dict[int, int] = {}
        """The number of keys in each database, or only in the one that the URL names."""
        self.memory_bytes = 0
        """The memory that the whole server uses; 0 if it does not tell."""

    def connect(self) -> RedisRun:
        """Log in, count the keys, and return which server this is."""
        self._ask(("PING",))
        now_ms = self._now_ms()
        report = b"".join(it for it in self._try([("INFO",)]) if isinstance(it, bytes))
        if re.search(rb"cluster_enabled:1|_mode:sentinel|master_link_status:down", report):
            raise click.ClickException(
                "this is a Sentinel, a node of Redis Cluster or a replica without its master, so it"
                " does not have all keys; name a single master"
            )
        numbers = {*range(backup.DATABASES), *map(int, re.findall(rb"\ndb(\d+):keys", report))}
        for number in sorted(numbers) if self.database is None else [self.database]:
            if self._try([("SELECT", number)]) == [b"OK"]:
                (self.sizes[number],) = self._ask(("DBSIZE",))
        if not self.sizes:
            self._ask(("SELECT", self.database or 0))  # It raises the server's own error.
        facts = dict(re.findall(rb"\n(\w+):(\w+)", report))
        used = facts.get(b"used_memory", b"")
        self.memory_bytes = int(used) if used.isdigit() else 0
        time_us = facts.get(b"server_time_usec", b"")
        ahead_ms = int(time_us) // 1_000 - now_ms if time_us.isdigit() else 0
        return RedisRun(facts.get(b"run_id", b""), ahead_ms)

    def close(self) -> None:
        """Disconnect."""
        self._connection.disconnect()

    def count(self) -> int:
        """See `ValueStore`."""
        return sum(self.sizes.values())

    def scan(self) -> Iterator[Sequence[bytes]]:
        """See `ValueStore`."""
        for number in filter(range(backup.DATABASES).__contains__, self.sizes):
            cursor = None
            while cursor != b"0":
                scan = ("SCAN", cursor or 0, "COUNT", backup.PAGE_KEYS)
                _, (cursor, names) = self._ask(("SELECT", number), scan)
                yield [bytes([number]) + name for name in dict.fromkeys(names)]

    def read(self, keys: Sequence[bytes]) -> Iterator[Sequence[SavedValue]]:
        """See `ValueStore`."""
        for number, group in groupby(keys, lambda key: key[0]):
            some = [*group]
            self._ask(("SELECT", number))
            sizes = self._try([("MEMORY", "USAGE", key[1:]) for key in some])
            page = list[bytes]()
            page_bytes = 0
            for key, size in zip(some, sizes, strict=True):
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
        self._ask(("SELECT", keys[0][0]))
        types = self._try([("TYPE", key[1:]) for key in keys])
        kinds = [each.decode() if isinstance(each, bytes) else each for each in types]
        commands: list[Command] = []
        for key, kind in zip(keys, kinds, strict=True):
            if kind in _READ:
                commands += [(_READ[kind][0], key[1:], *_READ[kind][1:]), ("PTTL", key[1:])]
        now_ms = self._now_ms()
        replies = iter(self._try(commands))
        page = []
        for key, kind in zip(keys, kinds, strict=True):
            if kind in _READ:
                page.append(self._saved(key, kind, next(replies), next(replies), now_ms))
            elif isinstance(kind, ResponseError):
                page.append(SavedValue(key, fault=str(kind)))
            else:
                fault = "" if kind == "none" else f"meshlb lacks the type {kind}"
                page.append(SavedValue(key, fault=fault))
        return page

    def _saved(self, key: bytes, kind: str, body: Any, left_ms: Any, now_ms: int) -> SavedValue:
        if left_ms == -2 or body is None or (body == [] and kind != "stream"):
            return SavedValue(key)
        about = self._try([("XINFO", "STREAM", key[1:])])[0] if kind == "stream" else []
        for reply in (body, left_ms, about):
            if isinstance(reply, ResponseError):
                return SavedValue(key, fault=str(reply))
        if kind == "hash":
            body = _pairs(body)
        elif kind == "zset":
            body = ((member, float(score)) for member, score in _pairs(body))
        elif kind == "stream":
            about = dict(_pairs(about))
            if about[b"groups"]:
                return SavedValue(key, fault="meshlb has no consumer groups")
            body = _id(about[b"last-generated-id"]), [(_id(it), fields) for it, fields in body]
        expires_at_ms = 0 if left_ms < 0 else now_ms + left_ms
        return SavedValue(key, backup.pack_content(kind, body), expires_at_ms)

    def write(self, writes: Sequence[ValueWrite]) -> Sequence[str]:
        """See `ValueStore`."""
        groups = groupby(writes, lambda write: write.value.key[0])
        return [outcome for _, group in groups for outcome in self._write([*group])]

    def _write(self, writes: Sequence[ValueWrite], tries: int = 1) -> list[str]:
        """Write keys of one database in a transaction; after a WATCH conflict, retry in halves."""
        by_key = {write.value.key: write for write in writes}
        if (number := writes[0].value.key[0]) not in self.sizes:
            return [f"Redis has no database {number}"] * len(writes)
        self._ask(("SELECT", number), ("WATCH", *(key[1:] for key in by_key)))
        present = chain.from_iterable(self.read([*by_key]))
        outcomes = {each.key: backup.outcome_of(by_key[each.key], each) for each in present}
        due = (it.value for key, it in by_key.items() if outcomes[key] in backup.WRITTEN)
        self._ask(("MULTI",))
        replies = self._ask(*chain.from_iterable(map(self._commands, due)), ("EXEC",))[-1]
        if replies is not None:
            _checked(replies)
            return [outcomes[key] for key in by_key]
        if half := len(writes) // 2:
            return self._write(writes[:half]) + self._write(writes[half:])
        return self._write(writes, tries + 1) if tries < TRIES_MAX else ["it changes all the time"]

    def _commands(self, value: SavedValue) -> Iterator[Command]:
        name = value.key[1:]
        if not value.content:
            yield "DEL", name
            return
        kind, body = backup.unpack_content(value.content)
        yield ("SET", name, body) if kind == "string" else ("DEL", name)
        if kind == "stream":
            last, entries = body
            yield from (("XADD", name, b"%d-%d" % each, *fields) for each, fields in entries)
            if not entries:
                yield "XADD", name, "MAXLEN", 0, "0-1", "", ""
            yield "XSETID", name, b"%d-%d" % last
        for start in range(0, len(body) if kind in _ADD else 0, ARGUMENTS_MAX):
            some = body[start : start + ARGUMENTS_MAX]
            if kind in ("hash", "zset"):
                some = chain.from_iterable(some if kind == "hash" else map(reversed, some))
            yield _ADD[kind], name, *some
        if value.expires_at_ms:
            yield "PEXPIRE", name, min(value.expires_at_ms - self._now_ms(), 2**62)

    def _ask(self, *commands: Command) -> list[Any]:
        """Return the replies to a pipeline; raise the first error among them."""
        return _checked(self._try(commands))

    def _try(self, commands: Sequence[Command]) -> list[Any]:
        """Return the replies to a pipeline, including errors."""
        self._connection.send_packed_command(self._connection.pack_commands(commands))
        replies = []
        for _ in commands:
            try:
                replies.append(self._connection.read_response())
            except ResponseError as error:
                replies.append(error)
        return replies


def _checked(replies: list[Any]) -> list[Any]:
    for reply in replies:
        if isinstance(reply, ResponseError):
            raise reply
    return replies


def _pairs(items: Sequence[Any]) -> Iterator[tuple[Any, Any]]:
    return zip(items[::2], items[1::2], strict=True)


def _id(text: bytes) -> tuple[int, ...]:
    return tuple(map(int, text.split(b"-")))
