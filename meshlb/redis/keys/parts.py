"""Reads, stores and caches the parts that hold the elements of large Redis keys.

A large hash, set, list or stream is divided into parts, each of which is stored as a separate value
(see `elements`). The parts of a stream are called chunks. The Redis key that refers to a part is
its owner. A name never stands for two contents, so a cached part is always valid. `part_keys` says
where parts are stored, and `sweeper` when they may be removed.

The store is read and written with changes: functions from a key's value to (its new value, an
answer). A change that returns the very object that it was given is a read.

Spec: protocol/spec/values.md, "Large keys".
"""

import math
import os
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from dataclasses import field
from functools import partial
from typing import Final

import trio

from meshlb.bounded import UNUSED_S, RecentCache
from meshlb.cache_budget import budget
from meshlb.core.consensus.value import (
    CHUNK_EXPIRY_MS,
    VALUE_BYTES_MAX,
    Change,
    SharedValues,
    Standing,
    Value,
    client_check,
    read_unchanged,
)
from meshlb.errors import ValuesError
from meshlb.records import dataclass
from meshlb.redis.keys.document import (
    Document,
    decode,
    decode_part,
    decode_stream,
    encode,
    encode_part,
)
from meshlb.redis.keys.elements import INLINE_BYTES_MAX, Elements, PartContent, PartRewrite
from meshlb.redis.keys.list_items import ItemMove
from meshlb.redis.keys.part_keys import keys_of, part_key, shared_key
from meshlb.redis.keys.scores import Ranking
from meshlb.redis.keys.stream import ChunkName, Entry, EntryStream, NewChunks, OverdueChunkName
from meshlb.redis.keys.stream_sizes import StreamSizes
from meshlb.redis.keys.stream_survey import survey_streams
from meshlb.redis.keys.sweeper import Sweeper
from meshlb.redis.protocol.replies import VALUE_OVERHEAD_BYTES, reply_size_bytes
from meshlb.redis.reply_budget import ReplyAccount
from meshlb.redis.time_slices import TaskPace, for_each_concurrently
from meshlb.redis.transactions.snapshot import TransactionSnapshot

CONCURRENT_PARTS: Final = 32
"""The number of parts that are read or stored concurrently for one command."""

CACHED_PARTS_MAX: Final = 2_048
"""The most parts in the cache, which makes about 32 MiB of elements; see `_cache_weight`."""

CACHED_PART_BYTES: Final = 16 << 10
"""The approximate size of one part in the cache."""

RANKING_IDLE_S: Final = 3_600.0
"""The minimum time for which the unused order (`Ranking`) of a sorted set stays cached.

Rebuilding the order reads the whole set, so it is not evicted in favour of other caches.
"""

RANKED_ELEMENTS_MAX: Final = 1_000_000
"""The most elements in the cached orders of all sorted sets, which makes some 100 MiB.

Beyond it the least recently used order is dropped, and computed again when it is needed.
"""

SPLIT_VALUE_BYTES: Final = 128 * 1024
"""More than any key's value takes after a split: the list of its parts, and a few elements."""

LISTED_PART_BYTES_MAX: Final = 40
"""The most that a part adds to its key's value, as a stream's chunk does."""

_NAME_BYTES: Final = 8

CACHED_DOCUMENTS_MAX: Final = 64
"""The most keys with parts whose decoded documents are cached for read-only commands."""

LOADED_ELEMENTS_MAX: Final = 16_384
"""The most loaded elements in a cached document. Beyond it, the key is decoded again."""


def _content_bytes(content: PartContent) -> int:
    """Return the size of the strings in a part, plus a little for the nesting of a chunk."""
    return reply_size_bytes(content) - 2 * VALUE_OVERHEAD_BYTES * len(content)


def _cache_weight(content: PartContent) -> int:
    """Return for how many usual parts this one counts; a single element may have 1 MiB."""
    return max(1, _content_bytes(content) // CACHED_PART_BYTES)


class PartCache:
    """A node's cache of parts, of the orders of sorted sets, and of decoded keys that have parts.

    Attributes:
        contents: the contents of parts, by their names.
    """

    def __init__(self) -> None:
        self.contents = RecentCache[bytes, PartContent](
            CACHED_PARTS_MAX, _cache_weight, unit_bytes=CACHED_PART_BYTES, unused_s=UNUSED_S
        )
        self._rankings: OrderedDict[bytes, Ranking] = OrderedDict()
        """The order of each sorted set, by its key; the least recently used one comes first."""
        self._decoded = RecentCache[bytes, tuple[Value, Document]](
            CACHED_DOCUMENTS_MAX, unit_bytes=2 * CACHED_PART_BYTES, unused_s=UNUSED_S
        )
        """For recently read keys with parts, the stored value and the document decoded from it."""
        self._recently_used_rankings: set[bytes] = set()
        """The keys whose order was used since the last call of `age`."""

    def ranking(self, owner: bytes) -> Ranking:
        """Return the cached order of the sorted set `owner`, or else a new, empty one."""
        ranking = self._rankings.get(owner)
        if ranking is None:
            while sum(map(len, self._rankings.values())) > RANKED_ELEMENTS_MAX:
                evicted_owner = self._rankings.popitem(last=False)[0]
                self._recently_used_rankings.discard(evicted_owner)
            ranking = self._rankings[owner] = Ranking()
            budget.watch(self)  # From now on, `age` is called periodically.
        self._rankings.move_to_end(owner)
        self._recently_used_rankings.add(owner)
        return ranking

    def age(self, now: float) -> float:
        """Drop the orders that were not used since the last call; `budget` calls this.

        Return when to call again, or infinity if no order is left.
        """
        for owner in self._rankings.keys() - self._recently_used_rankings:
            del self._rankings[owner]
        self._recently_used_rankings.clear()
        return now + RANKING_IDLE_S if self._rankings else math.inf

    def decoded(self, key: bytes, value: Value) -> Document:
        """Return the document in `value`, the value of `key`, from the cache if possible.

        The document may be shared, so it is only for commands that change nothing and do not wait.
        """
        cached = self._decoded.get(key)
        if cached is not None and cached[0] == value:
            content = cached[1].content
            if isinstance(content, Elements) and content.loaded_count <= LOADED_ELEMENTS_MAX:
                return cached[1]
        # With `blocks_loop`, a command that would load many parts raises an error instead.
        document = decode(value, self.contents.get, partial(self.ranking, key), blocks_loop=True)
        if isinstance(document.content, Elements) and document.content.division is not None:
            self._decoded.put(key, (value, document))
        return document


@dataclass(slots=True)
class StoredParts:
    """The new parts of one change."""

    standing: Standing
    """The standing of this node before it stored the first one."""
    at_ms: int = 0
    """When the change last began to store parts."""
    names: set[bytes] = field(default_factory=set)
    keys: set[bytes] = field(default_factory=set)
    """The keys under which the change may have created them."""
    private_chunks: dict[bytes, Value] = field(default_factory=dict)
    """The chunks, by their private keys, that a transaction stores if its commit is not final."""
    frees_space: bool = False
    """Whether the change adds no data, so that even a full store has to accept its parts."""


@dataclass(frozen=True, slots=True)
class _PartWrite:
    """A change for consensus that stores a part, and answers whether that is new.

    See `MayFreeSpace` for `frees_space`.
    """

    change: Change[bool]
    frees_space: bool

    def __call__(self, current: Value | None) -> tuple[Value | None, bool]:
        return self.change(current)


class Parts:
    """Reads and writes the parts of all keys. A node has one instance, and so has each transaction.

    Methods raise a `DocumentError` or a `ValuesError` if a part cannot be read or stored.

    Attributes:
        cache: the cache that all instances of a node share.
        sweeper: removes unused parts; all instances of a node share it too.
        stream_sizes: limits the sizes of streams; all instances of a node share it too.
    """

    def __init__(
        self,
        values: SharedValues,
        cache: PartCache | None = None,
        sweeper: Sweeper | None = None,
        stream_sizes: StreamSizes | None = None,
        *,
        reads_own_records: bool = False,
    ) -> None:
        self._values = values
        self._reads_own_records = reads_own_records
        """Whether parts come from this node's store without a vote, as for a forced backup."""
        self.clock_ms = values.clock_ms
        self.cache = PartCache() if cache is None else cache
        self.sweeper = Sweeper(values) if sweeper is None else sweeper
        self.stream_sizes = StreamSizes(values) if stream_sizes is None else stream_sizes
        self._rewrites_in_progress: dict[bytes, trio.Event] = {}
        """Keys for which new parts are being written, each with an event that is set at the end."""
        self._snapshot = values if isinstance(values, TransactionSnapshot) else None
        self._stored_by_transaction: list[StoredParts] = []

    @property
    def is_in_transaction(self) -> bool:
        """Whether this instance belongs to a transaction."""
        return self._snapshot is not None

    @property
    def has_new_data(self) -> bool:
        """Whether this instance belongs to a transaction that has added data to some key."""
        return self._snapshot is not None and self._snapshot.has_new_data

    def inline_room_bytes(self, owner: bytes, part_count: int) -> int:
        """Return the size beyond which even a bulk write must not leave the value of `owner`.

        A transaction stores the old and the new value together, also a later one on this key.
        """
        # However low `max_value` is, a split has to gain space, or each change would cause one.
        needed_bytes = 2 * INLINE_BYTES_MAX + LISTED_PART_BYTES_MAX * part_count
        room_bytes = min(
            VALUE_BYTES_MAX - SPLIT_VALUE_BYTES, max(self._values.value_bytes_max, needed_bytes)
        )
        if self._snapshot is None:
            return room_bytes
        return min(room_bytes, self._snapshot.room_for_new_value(owner))

    def for_transaction(self, values: TransactionSnapshot) -> Parts:
        """Return an instance with the same cache for the transaction whose snapshot is `values`."""
        return Parts(values, self.cache, self.sweeper, self.stream_sizes)

    async def run(self) -> None:
        """Sweep unused parts, and survey the streams, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sweeper.run)
            nursery.start_soon(survey_streams, self._values, self.stream_sizes)

    def find(self, name: bytes) -> PartContent | None:
        """Return the content of a part if it is in memory."""
        return self.cache.contents.get(name)

    async def fetch(
        self, owner: bytes, names: Collection[bytes], account: ReplyAccount | None = None
    ) -> dict[bytes, PartContent]:
        """Return the contents of parts by their names; parts that were removed are left out.

        `account` is charged with those that are not cached.
        """
        in_memory = {name: self.find(name) for name in names}
        found = {name: content for name, content in in_memory.items() if content is not None}

        async def fetch_one(name: bytes) -> None:
            if isinstance(name, ChunkName):
                content = await self._fetch_chunk(owner, name)
            else:
                value = await self._read_part(part_key(owner, name))
                content = None if value is None else decode_part(value)[1]
            if content is not None:
                found[name] = content
                self.cache.contents.put(name, content)
                if account is not None:
                    account.charge(_content_bytes(content))

        missing = [name for name in names if name not in found]
        await for_each_concurrently(missing, fetch_one, at_a_time=CONCURRENT_PARTS)
        return found

    async def _fetch_chunk(self, owner: bytes, name: ChunkName) -> PartContent | None:
        """Return the entries of a chunk, from its shared key or else from its private one."""
        value = await self._read_value(shared_key(owner, name))
        # Another node may have stored more entries than belong to this chunk.
        entries = _chunk_entries(value)[: name.entry_count]
        if name.tag and not name.matches(entries):
            entries = _chunk_entries(await self._read_part(part_key(owner, name)))
        if not entries and not isinstance(name, OverdueChunkName):
            return None
        return dict(enumerate(entries))

    async def _read_part(self, key: bytes) -> Value | None:
        if self._snapshot is None:
            return await self._read_value(key)
        return await self._snapshot.read_part(key)

    async def _read_value(self, key: bytes) -> Value | None:
        if self._reads_own_records:
            return next(iter(self._values.peek(key)), None)
        return await self._values.change(key, read_unchanged)

    async def _write_part(self, key: bytes, value: Value, stored: StoredParts) -> None:
        if self._snapshot is None:
            await self._values.change(key, _PartWrite(partial(_put, value), stored.frees_space))
        else:
            self._snapshot.add_part(key, value, frees_space=stored.frees_space)

    def begin_storing(self) -> StoredParts:
        """Return the record of new parts for one change, to pass to `store` and `end_change`."""
        return StoredParts(self._values.standing)

    async def store(
        self, owner: bytes, new_parts: PartRewrite | ItemMove | NewChunks, stored: StoredParts
    ) -> None:
        """Store new parts of the key `owner`, which will refer to them; note them in `stored`."""
        stored.at_ms = self.clock_ms()
        if self._snapshot is not None and not self._snapshot.adds_no_data(owner):
            stored.frees_space = False  # The parts may get what an earlier command has added.
        pace = TaskPace()

        async def store_one(name: bytes) -> None:
            content = new_parts.contents[name]
            stored.names.add(name)
            stored.keys.add(part_key(owner, name))
            if isinstance(name, ChunkName):
                await self._store_chunk(owner, name, [*content.values()], stored)
            else:
                await self._write_part(part_key(owner, name), encode_part(owner, content), stored)
            self.cache.contents.put(name, content)
            await pace.yield_if_due()

        await for_each_concurrently(new_parts.contents, store_one, at_a_time=CONCURRENT_PARTS)
        if isinstance(new_parts, NewChunks):
            self.stream_sizes.note(owner, new_parts.after)

    async def _store_chunk(
        self, owner: bytes, name: ChunkName, entries: list[Entry], stored: StoredParts
    ) -> None:
        """Store a chunk under its shared key, and under its private one unless that is final."""
        # A chunk is stored as a stream with all entries in the tail, and its owner as the uid.
        value = encode(Document(EntryStream(owner, tail=entries), CHUNK_EXPIRY_MS))

        def is_final() -> bool:
            return _has_stayed_final(stored.standing, self._values.standing)

        key = shared_key(owner, name)
        put = partial(_put_shared, entries, value, is_final)
        if await self._values.change(key, _PartWrite(put, stored.frees_space)):
            stored.keys.add(key)
        if not is_final():
            await self._write_part(part_key(owner, name), value, stored)
        elif self._snapshot is not None:
            stored.private_chunks[part_key(owner, name)] = value

    async def begin_rewriting(self, owner: bytes, stack: ExitStack) -> bool:
        """Lock the key `owner` for writing new parts until `stack` is closed, and return True.

        The lock applies to this instance only. If another task holds it, wait for its release and
        return False, without taking it.
        """
        if (other_rewrite_done := self._rewrites_in_progress.get(owner)) is not None:
            await other_rewrite_done.wait()
            return False
        self._rewrites_in_progress[owner] = trio.Event()
        stack.callback(self._end_rewriting, owner)
        return True

    def _end_rewriting(self, owner: bytes) -> None:
        self._rewrites_in_progress.pop(owner).set()

    def end_change(self, owner: bytes, replaced: set[bytes], stored: StoredParts | None) -> None:
        """Have the parts removed that a change of `owner` has left, without waiting.

        Args:
            replaced: the names of the parts that the key does not refer to after the change.
            stored: the new parts of the change, if any.
        """
        if self._snapshot is None:
            if stored is not None:
                self.sweeper.note_created(stored.keys, stored.standing)
            if replaced:
                self.sweeper.remove_soon(owner, keys_of(owner, replaced))
            return
        if stored is not None:
            self._stored_by_transaction.append(stored)
        for key in keys_of(owner, replaced):
            self._snapshot.remove_part(owner, key)

    async def after_commit(self) -> None:
        """Finish the work on parts, now that this instance's transaction is committed."""
        snapshot = self._snapshot
        assert snapshot is not None
        values = snapshot.commits
        for stored in self._stored_by_transaction:
            if not _has_stayed_final(stored.standing, values.standing):
                # A partition has begun during the commit, which cannot be taken back any more.
                with suppress(ValuesError), client_check(None), trio.CancelScope(shield=True):
                    for key, value in stored.private_chunks.items():
                        await values.change(key, partial(_put, value))
            # A command that has failed may have taken some of its parts back.
            written = (key for key in stored.keys if values.peek(key))
            self.sweeper.note_created(written, stored.standing)

        replaced: dict[bytes, set[bytes]] = {}
        for owner, key in snapshot.replaced_parts:
            replaced.setdefault(owner, set()).add(key)
        for owner, keys in replaced.items():
            self.sweeper.remove_soon(owner, keys)


def new_part_name() -> bytes:
    """Return a new unique name for a part."""
    return os.urandom(_NAME_BYTES)


def _has_stayed_final(before: Standing, now: Standing) -> bool:
    """Return whether the majority has agreed on all that this node has done between the two."""
    return before.is_final and now.is_final and before.epoch == now.epoch


def _chunk_entries(value: Value | None) -> Sequence[Entry]:
    """Return the entries in the stored `value` of a chunk."""
    chunk = decode_stream(value)
    return () if chunk is None else chunk.tail


def _put_shared(
    entries: Sequence[Entry], new: Value, is_final: Callable[[], bool], current: Value | None
) -> tuple[Value | None, bool]:
    """Return the value for a chunk's shared key, and whether that is new; a change for consensus.

    `new` is the value with `entries` that this node has built, and `current` the stored one.
    """
    if current is None:
        return new, True

    found = _chunk_entries(current)
    if found[: len(entries)] != entries[: len(found)]:
        # The majority replaces what a minority has left; a minority may not replace anything.
        return new if is_final() else current, False
    # Several nodes may store the same chunk. The version with more entries serves all of them. It
    # is written in any case, because a node of a release up to 0.10.0 may have dated it.
    return new if len(found) < len(entries) else Value(current.data, new.expires_at_ms), False


def _put(new: Value, current: Value | None) -> tuple[Value | None, bool]:
    return new, current is None
