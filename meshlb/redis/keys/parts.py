"""Reads, stores and removes the parts among which large keys divide their elements.

A large hash, set, list or stream is split into *parts*, each stored as a separate value (see
`elements`). Its key is their *owner*. Parts never change, so a cached one is valid for as long as a
key refers to it.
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
from meshlb.core.consensus.value import SharedValues, Value
from meshlb.errors import MeshlbError
from meshlb.redis.keys.document import Document, decode, decode_part, encode, encode_part
from meshlb.redis.keys.elements import Content, Elements, Rewriting
from meshlb.redis.keys.list_items import ItemMove, Items
from meshlb.redis.keys.scores import Ranking
from meshlb.redis.keys.stream import CHUNK_S, Chunking, ChunkName, Entry, EntryStream
from meshlb.redis.turns import for_each

SWEEP_S: Final = 300.0
"""Interval between searches for parts that no key refers to.

A part is removed when two searches in a row find it unused, because it is stored before its key
refers to it.
"""

KEYS_AT_A_TIME: Final = 500
"""Parts that are listed before other tasks get their turn."""

AT_A_TIME: Final = 32
"""Values that are read or changed at the same time for one command."""

REMEMBERED_MAX: Final = 2_048
"""Parts that are cached: about 32 MiB of elements."""

CACHED_PART_BYTES: Final = 16 << 10
"""About what a part takes in the cache."""

RANKED_S: Final = 3_600.0
"""The minimum time for which a sorted set's unused order stays cached. Rebuilding it reads the
whole set, so it is not evicted in favour of other caches."""

RANKED_MAX: Final = 1_000_000
"""Elements of sorted sets whose order is cached: some 100 MiB.

Beyond it the least recently used order is dropped, and computed again when it is needed.
"""

PREFIX: Final = b"\x40"
"""The first byte of the keys of parts. Keys of documents begin with the number of a database."""

CHUNKS: Final = 128
"""Added to the number of a database to get the one that holds the chunks of its streams."""

CHUNK_MARGIN_S: Final = 3600
"""How much longer a chunk is kept than its stream says."""

_NAME_BYTES: Final = 8
_OWNER_BYTES: Final = 8


DECODED_MAX: Final = 64
"""Divided keys that stay decoded between commands that only read them."""

LOADED_MAX: Final = 16_384
"""Elements that a decoded key may have loaded. Beyond it the key is decoded again."""


class PartCache:
    """Cache of parts, and of the keys that are divided among them.

    Attributes:
        contents: the contents of parts, by their names.
    """

    def __init__(self) -> None:
        self.contents = RecentCache[bytes, Content](
            REMEMBERED_MAX, unit_bytes=CACHED_PART_BYTES, unused_s=UNUSED_S
        )
        self._rankings: OrderedDict[bytes, Ranking] = OrderedDict()
        """The order of each sorted set, by its key."""
        self._decoded = RecentCache[bytes, tuple[Value, Document]](
            DECODED_MAX, unit_bytes=2 * CACHED_PART_BYTES, unused_s=UNUSED_S
        )
        self._ranked_lately: set[bytes] = set()

    def ranking(self, owner: bytes) -> Ranking:
        """Return the cached order of the elements of a key."""
        ranking = self._rankings.get(owner)
        if ranking is None:
            while sum(map(len, self._rankings.values())) > RANKED_MAX:
                self._ranked_lately.discard(self._rankings.popitem(last=False)[0])
            ranking = self._rankings[owner] = Ranking()
            budget.watch(self)
        self._rankings.move_to_end(owner)
        self._ranked_lately.add(owner)
        return ranking

    def age(self, now: float) -> float:
        """Drop the orders that were not used since the last call; see `Ageing`."""
        for owner in self._rankings.keys() - self._ranked_lately:
            del self._rankings[owner]
        self._ranked_lately.clear()
        return now + RANKED_S if self._rankings else math.inf

    def decoded(self, key: bytes, value: Value) -> Document:
        """Return the document in `value`, for commands that change nothing and do not wait."""
        found = self._decoded.get(key)
        if found is not None and found[0] == value:
            content = found[1].content
            if isinstance(content, Elements) and content.count_here <= LOADED_MAX:
                return found[1]
        document = decode(value, self.contents.get, partial(self.ranking, key), blocks_loop=True)
        if isinstance(document.content, Elements) and document.content.division is not None:
            self._decoded.put(key, (value, document))
        return document


class Parts:
    """Access to the parts of all keys; one per node, and one per transaction.

    Methods raise a `DocumentError` or a `ValuesError` if a part cannot be read or stored.

    Attributes:
        cache: the cache that all instances of a node share.
    """

    def __init__(self, values: SharedValues, cache: PartCache | None = None) -> None:
        self._values = values
        self.cache = PartCache() if cache is None else cache
        self._rewritten: dict[bytes, trio.Event] = {}
        """Keys for which new parts are being written, each with an event that is set at the end."""
        self._passing: set[bytes] = set()
        """Parts that were stored while this node was in a minority, so no majority knows them."""
        self._uncommitted: dict[bytes, Content] | None = None
        """The chunks that this transaction has stored; None outside a transaction.

        They stay out of the cache: if the transaction fails, other entries may get the same name.
        """

    @property
    def may_divide(self) -> bool:
        """Whether all members of the cluster can read divided keys."""
        return self._values.may_divide

    @property
    def is_in_transaction(self) -> bool:
        """Whether this accessor belongs to a change of several keys."""
        return self._uncommitted is not None

    def within(self, values: SharedValues) -> "Parts":
        """Return an accessor to the same parts for a transaction."""
        parts = Parts(values, self.cache)
        parts._uncommitted = {}
        return parts

    def find(self, name: bytes) -> Content | None:
        """Return the content of a part if it is in memory."""
        if self._uncommitted and name in self._uncommitted:
            return self._uncommitted[name]
        return self.cache.contents.get(name)

    async def fetch(self, owner: bytes, names: Collection[bytes]) -> dict[bytes, Content]:
        """Return the contents of parts by their names; parts that were removed are left out."""
        remembered = {name: self.find(name) for name in names}
        found = {name: content for name, content in remembered.items() if content is not None}

        async def fetch_one(name: bytes) -> None:
            value = await self._values.change(_key(owner, name), _read)
            if value is not None:
                found[name] = _content_of(name, value)
                self.cache.contents.put(name, found[name])

        missing = [name for name in names if name not in found]
        await for_each(missing, fetch_one, at_a_time=AT_A_TIME)
        return found

    async def store(self, owner: bytes, rewriting: Rewriting | ItemMove | Chunking) -> None:
        """Store new parts of the key `owner`, which will refer to them afterwards."""

        async def store_one(name: bytes) -> None:
            content = rewriting.contents[name]
            if not self._values.is_final:
                self._passing.add(name)
            if isinstance(name, ChunkName):
                expires_at_ms = self._values.clock_ms() + (CHUNK_S + CHUNK_MARGIN_S) * 1_000
                value = encode(Document(EntryStream(b"", tail=content.values()), expires_at_ms))
            else:
                value = encode_part(owner, content)
            await self._values.change(_key(owner, name), partial(_put, name, value))
            if self._uncommitted is not None and isinstance(name, ChunkName):
                self._uncommitted[name] = content
            else:
                self.cache.contents.put(name, content)

        await for_each(rewriting.contents, store_one, at_a_time=AT_A_TIME)

    async def begin_rewriting(self, owner: bytes, stack: ExitStack) -> bool:
        """Claim the writing of new parts for the key `owner`, until `stack` is closed.

        If another task is already writing some, wait for its end and return False.
        """
        if (others := self._rewritten.get(owner)) is not None:
            await others.wait()
            return False
        self._rewritten[owner] = trio.Event()
        stack.callback(self._end_rewriting, owner)
        return True

    def _end_rewriting(self, owner: bytes) -> None:
        self._rewritten.pop(owner).set()

    def remove(self, owner: bytes, names: Iterable[bytes]) -> None:
        """Remove parts to which the key `owner` no longer refers.

        While this node is in a minority, parts that the majority may still refer to are kept.
        """
        if self._values.is_final:
            self._passing.clear()
        else:
            names = self._passing.intersection(names)
            self._passing -= names
        for name in names:
            self._values.change_soon(_key(owner, name), _delete, _ignore)

    # Unused parts ------------------------------------------------------------------------

    async def run(self) -> None:
        """Remove the parts that expired keys and failed nodes have left behind, until cancelled."""
        unused: set[bytes] = set()
        while True:
            await trio.sleep(SWEEP_S)
            if not self._values.is_final:
                unused = set()
                continue
            with suppress(MeshlbError):  # The next sweep or another node removes them.
                unused = await self.sweep(unused)

    async def sweep(self, unused: Collection[bytes]) -> set[bytes]:
        """Delete orphaned parts that the last sweep also found (`unused`); return new orphans."""
        by_owner: dict[bytes, set[bytes]] = {}
        last = PREFIX
        while page := self._values.keys(last, KEYS_AT_A_TIME):
            for key in page:
                if key.startswith(PREFIX):
                    by_owner.setdefault(key[:-_NAME_BYTES], set()).add(key)
            last = page[-1]
            if not last.startswith(PREFIX):
                break
            await trio.lowlevel.checkpoint()
        found: set[bytes] = set()
        for keys in by_owner.values():
            part = await self._values.change(min(keys), _read)
            if part is not None:
                owner, _ = decode_part(part)
                found |= keys - await self._values.change(owner, partial(_referring, owner))
        for key in found.intersection(unused):
            self._values.change_soon(key, _delete, _ignore)
        return found.difference(unused)


def new_name() -> bytes:
    """Return a new unique name for a part."""
    return os.urandom(_NAME_BYTES)


def _key(owner: bytes, name: bytes) -> bytes:
    """Return the key under which a part is stored. The parts of one owner are adjacent."""
    if isinstance(name, ChunkName):
        return bytes([owner[0] | CHUNKS]) + name.place
    return PREFIX + blake2b(owner, digest_size=_OWNER_BYTES).digest() + name


def _content_of(name: bytes, value: Value) -> Content:
    if isinstance(name, ChunkName):
        return dict(enumerate(_entries(value)[: name.entries]))
    return decode_part(value)[1]


def _entries(value: Value) -> Sequence[Entry]:
    content = decode(value).content
    return content.tail if isinstance(content, EntryStream) else ()


def _put(name: bytes, new: Value, present: Value | None) -> tuple[Value | None, None]:
    if present is None or not isinstance(name, ChunkName):
        return new, None
    # Others may store the same chunk: the version with more entries is right for all.
    if len(_entries(present)) < name.entries:
        return Value(new.data, max(present.expires_at_ms, new.expires_at_ms)), None
    if new.expires_at_ms - present.expires_at_ms < CHUNK_MARGIN_S * 1_000 // 2:
        return present, None
    # A change that failed long ago has left this chunk, which would expire before its entries do.
    return Value(present.data, new.expires_at_ms), None


def _read(present: Value | None) -> tuple[Value | None, Value | None]:
    return present, present


def _referring(owner: bytes, present: Value | None) -> tuple[Value | None, set[bytes]]:
    """Return the keys of the parts to which the key `owner` refers.

    The value is written again. That keeps a member that was suspended meanwhile from completing a
    change that relies on other parts.
    """
    if present is None:
        return None, set()
    content = decode(present).content
    if not isinstance(content, Elements | Items) or not content.parts.names:
        return present, set()
    return Value(*present), {_key(owner, name) for name in content.parts.names}


def _delete(present: Value | None) -> tuple[Value | None, None]:
    return None, None


def _ignore(answer: object) -> None:
    """Ignore the result: if the removal has failed, `Parts.sweep` repeats it later."""
