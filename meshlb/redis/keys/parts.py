"""Reads, stores, caches and removes the parts that hold the elements of large Redis keys.

A large hash, set, list or stream is divided into parts, each of which is stored as a separate value
(see `elements`). The parts of a stream are called chunks. The Redis key that refers to a part is
its owner. Parts never change, so a cached one is valid for as long as its owner refers to it.

The store is read and written with changes: functions from a key's value to (its new value, an
answer). A change that returns the very object that it was given is a read. The store's `is_final`
is False while a majority may still override its answers, as when this node is cut off from it.
"""

import math
import os
from collections import OrderedDict
from collections.abc import Collection, Iterable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from hashlib import blake2b
from typing import Final

import trio

from meshlb.bounded import UNUSED_S, RecentCache
from meshlb.cache_budget import budget
from meshlb.core.consensus.value import VALUE_BYTES_MAX, SharedValues, Value
from meshlb.errors import MeshlbError
from meshlb.redis.keys.document import Document, decode, decode_part, encode, encode_part
from meshlb.redis.keys.elements import Elements, PartContent, PartRewrite
from meshlb.redis.keys.list_items import ItemMove, ListItems
from meshlb.redis.keys.removal import delete, delete_soon
from meshlb.redis.keys.scores import Ranking
from meshlb.redis.keys.stream import CHUNK_LIFETIME_S, ChunkName, Entry, EntryStream, NewChunks
from meshlb.redis.time_slices import TaskPace, for_each_concurrently
from meshlb.redis.transactions.snapshot import TransactionSnapshot

SWEEP_INTERVAL_S: Final = 300.0
"""The interval between sweeps, which search for parts that no key refers to.

A part is removed only when two sweeps in a row find it unused, because a new part is stored before
its key refers to it.
"""

KEYS_PER_PAGE: Final = 500
"""The number of parts that a sweep lists in one go, before other tasks may run."""

CONCURRENT_PARTS: Final = 32
"""The number of parts that are read or stored concurrently for one command."""

CACHED_PARTS_MAX: Final = 2_048
"""The most parts in the cache, which makes about 32 MiB of elements."""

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

PART_KEY_PREFIX: Final = b"\x40"
"""The first byte of the stored key of a part. A client's key begins with its database's number."""

CHUNK_DATABASE_BIT: Final = 128
"""The bit that turns a database's number into that of the hidden database for its chunks."""

CHUNK_MARGIN_S: Final = 3600
"""How much longer a chunk is stored than the expiry that its stream has recorded for it."""

_NAME_BYTES: Final = 8
_OWNER_HASH_BYTES: Final = 8
"""The size of the owner's hash, which follows `PART_KEY_PREFIX` in the stored key of a part."""


CACHED_DOCUMENTS_MAX: Final = 64
"""The most keys with parts whose decoded documents are cached for read-only commands."""

LOADED_ELEMENTS_MAX: Final = 16_384
"""The most loaded elements in a cached document. Beyond it, the key is decoded again."""


class PartCache:
    """A node's cache of parts, of the orders of sorted sets, and of decoded keys that have parts.

    Attributes:
        contents: the contents of parts, by their names.
    """

    def __init__(self) -> None:
        self.contents = RecentCache[bytes, PartContent](
            CACHED_PARTS_MAX, unit_bytes=CACHED_PART_BYTES, unused_s=UNUSED_S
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


class Parts:
    """Reads and writes the parts of all keys. A node has one instance, and so has each transaction.

    Methods raise a `DocumentError` or a `ValuesError` if a part cannot be read or stored.

    Attributes:
        cache: the cache that all instances of a node share.
    """

    def __init__(self, values: SharedValues, cache: PartCache | None = None) -> None:
        self._values = values
        self.cache = PartCache() if cache is None else cache
        self._rewrites_in_progress: dict[bytes, trio.Event] = {}
        """Keys for which new parts are being written, each with an event that is set at the end."""
        self._stored_in_minority: set[bytes] = set()
        """The names of the parts that this node has stored while it was cut off from the majority.

        The majority does not know these parts, so they may be removed even during the partition.
        """
        self._snapshot = values if isinstance(values, TransactionSnapshot) else None
        self._uncommitted_chunks: dict[bytes, PartContent] = {}
        """The chunks that this transaction has stored, by name.

        They stay out of the cache: if the transaction fails, a chunk with other entries may get the
        same name.
        """

    @property
    def may_divide(self) -> bool:
        """Whether all members of the cluster can read keys that are divided into parts."""
        return self._values.may_divide

    @property
    def is_in_transaction(self) -> bool:
        """Whether this instance belongs to a transaction."""
        return self._snapshot is not None

    def inline_room_bytes(self, owner: bytes) -> int:
        """Return the size beyond which even a bulk write must not leave the value of `owner`.

        A transaction stores the old and the new value together, also a later one on this key.
        """
        room_bytes = VALUE_BYTES_MAX - SPLIT_VALUE_BYTES
        if self._snapshot is None:
            return room_bytes
        return min(room_bytes, self._snapshot.room_for_new_value(owner))

    def for_transaction(self, values: TransactionSnapshot) -> "Parts":
        """Return an instance with the same cache for the transaction whose snapshot is `values`."""
        return Parts(values, self.cache)

    def find(self, name: bytes) -> PartContent | None:
        """Return the content of a part if it is in memory."""
        if self._uncommitted_chunks and name in self._uncommitted_chunks:
            return self._uncommitted_chunks[name]
        return self.cache.contents.get(name)

    async def fetch(self, owner: bytes, names: Collection[bytes]) -> dict[bytes, PartContent]:
        """Return the contents of parts by their names; parts that were removed are left out."""
        in_memory = {name: self.find(name) for name in names}
        found = {name: content for name, content in in_memory.items() if content is not None}

        async def fetch_one(name: bytes) -> None:
            if self._snapshot is None or isinstance(name, ChunkName):
                value = await self._values.change(_part_key(owner, name), _read)
            else:
                value = await self._snapshot.read_part(_part_key(owner, name))
            if value is not None:
                found[name] = _content_of(name, value)
                self.cache.contents.put(name, found[name])

        missing = [name for name in names if name not in found]
        await for_each_concurrently(missing, fetch_one, at_a_time=CONCURRENT_PARTS)
        return found

    async def store(self, owner: bytes, new_parts: PartRewrite | ItemMove | NewChunks) -> None:
        """Store new parts of the key `owner`, which will refer to them afterwards."""
        pace = TaskPace()

        async def store_one(name: bytes) -> None:
            content = new_parts.contents[name]
            if not self._values.is_final:  # This node is cut off from the majority.
                self._stored_in_minority.add(name)
            if isinstance(name, ChunkName):
                # A chunk is stored as a stream of its own, with all entries in the tail.
                expires_at_ms = (
                    self._values.clock_ms() + (CHUNK_LIFETIME_S + CHUNK_MARGIN_S) * 1_000
                )
                value = encode(Document(EntryStream(b"", tail=content.values()), expires_at_ms))
            else:
                value = encode_part(owner, content)
            if self._snapshot is None or isinstance(name, ChunkName):
                await self._values.change(_part_key(owner, name), partial(_put_part, name, value))
            else:
                self._snapshot.add_part(_part_key(owner, name), value)
                await pace.yield_if_due()
            if self._snapshot is not None and isinstance(name, ChunkName):
                self._uncommitted_chunks[name] = content
            else:
                self.cache.contents.put(name, content)

        await for_each_concurrently(new_parts.contents, store_one, at_a_time=CONCURRENT_PARTS)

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

    def remove(self, owner: bytes, names: Iterable[bytes]) -> None:
        """Start to remove parts to which the key `owner` no longer refers, without waiting.

        While this node is cut off from the majority, it keeps the parts that the majority may still
        refer to.
        """
        if self._values.is_final:
            self._stored_in_minority.clear()
        else:
            names = self._stored_in_minority.intersection(names)
            self._stored_in_minority -= names
        if self._snapshot is None:
            delete_soon(self._values, [_part_key(owner, name) for name in names])
            return
        for name in names:
            if isinstance(name, ChunkName):  # Its name can be used again, so it is like any key.
                self._snapshot.change_soon(_part_key(owner, name), delete, lambda answer: None)
            else:
                self._snapshot.remove_part(_part_key(owner, name))

    # Unused parts ------------------------------------------------------------------------

    async def run(self) -> None:
        """Remove the parts that expired keys and failed nodes have left behind, until cancelled."""
        earlier_orphans: set[bytes] = set()
        while True:
            await trio.sleep(SWEEP_INTERVAL_S)
            # Cut off from the majority, this node cannot tell which parts are in use.
            if not self._values.is_final:
                earlier_orphans = set()
                continue
            with suppress(MeshlbError):  # The next sweep or another node removes them.
                earlier_orphans = await self.sweep(earlier_orphans)

    async def sweep(self, earlier_orphans: Collection[bytes]) -> set[bytes]:
        """Delete the parts that no key refers to, if the last sweep has found them unused too.

        `earlier_orphans` is the result of the last sweep. Return the stored keys of the parts that
        are found unused for the first time.
        """
        # List the keys of all parts, grouped by their prefix, which has a hash of the owner.
        by_owner: dict[bytes, set[bytes]] = {}
        last_key = PART_KEY_PREFIX
        while page := self._values.keys(last_key, KEYS_PER_PAGE):
            for key in page:
                if key.startswith(PART_KEY_PREFIX):
                    by_owner.setdefault(key[:-_NAME_BYTES], set()).add(key)
            last_key = page[-1]
            if not last_key.startswith(PART_KEY_PREFIX):
                break
            await trio.lowlevel.checkpoint()

        orphans: set[bytes] = set()
        for part_keys in by_owner.values():
            # The owner's key cannot be derived from its hash, but each part records it.
            part = await self._values.change(min(part_keys), _read)
            if part is not None:
                owner, _ = decode_part(part)
                orphans |= part_keys - await self._values.change(
                    owner, partial(_referenced_part_keys, owner)
                )

        delete_soon(self._values, [*orphans.intersection(earlier_orphans)])
        return orphans.difference(earlier_orphans)


def new_part_name() -> bytes:
    """Return a new unique name for a part."""
    return os.urandom(_NAME_BYTES)


def _part_key(owner: bytes, name: bytes) -> bytes:
    """Return the key under which a part is stored. The parts of one owner are adjacent."""
    if isinstance(name, ChunkName):
        return bytes([owner[0] | CHUNK_DATABASE_BIT]) + name.key
    return PART_KEY_PREFIX + blake2b(owner, digest_size=_OWNER_HASH_BYTES).digest() + name


def _content_of(name: bytes, value: Value) -> PartContent:
    """Decode the stored `value` of the part or chunk `name`."""
    if isinstance(name, ChunkName):
        # Another node may have stored more entries than belong to this chunk.
        return dict(enumerate(_chunk_entries(value)[: name.entry_count]))
    return decode_part(value)[1]


def _chunk_entries(value: Value) -> Sequence[Entry]:
    """Return the entries in the stored `value` of a chunk."""
    content = decode(value).content
    return content.tail if isinstance(content, EntryStream) else ()


def _put_part(name: bytes, new: Value, current: Value | None) -> tuple[Value | None, None]:
    """Return (the value to store for the part `name`, no answer), as a change for consensus.

    `new` is the value that this node has built, and `current` the one that is stored already.
    """
    if current is None or not isinstance(name, ChunkName):
        return new, None

    # Several nodes may store the same chunk. The version with more entries serves all of them.
    if len(_chunk_entries(current)) < name.entry_count:
        return Value(new.data, max(current.expires_at_ms, new.expires_at_ms)), None
    # If the stored chunk expires only a little earlier, its margin covers the difference.
    if new.expires_at_ms - current.expires_at_ms < CHUNK_MARGIN_S * 1_000 // 2:
        return current, None
    # A change that failed long ago has left this chunk, which would expire before its entries do.
    return Value(current.data, new.expires_at_ms), None


def _read(current: Value | None) -> tuple[Value | None, Value | None]:
    """Leave a value unchanged and answer with it, as a change for consensus."""
    return current, current


def _referenced_part_keys(owner: bytes, current: Value | None) -> tuple[Value | None, set[bytes]]:
    """Answer with the keys of the parts to which `owner` refers, as a change for consensus.

    If there are any, a copy of the owner's value is returned, so that consensus writes it again.
    That keeps a cluster member that was suspended meanwhile from completing a change that relies on
    other parts.
    """
    if current is None:
        return None, set()
    content = decode(current).content
    if not isinstance(content, Elements | ListItems) or not content.parts.names:
        return current, set()
    return Value(*current), {_part_key(owner, name) for name in content.parts.names}
