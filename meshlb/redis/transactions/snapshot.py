"""The shared values as one transaction sees and changes them, before anybody else sees its changes.

It records what the transaction reads, and buffers its writes until `commit`. Commands see it as
`SharedValues`, so they work the same way inside and outside a transaction.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple, Self

from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.value import Ballot, Change, Resolve, T, Value, VersionedAnswer
from meshlb.errors import MeshlbError
from meshlb.redis.keys.value_layer import ValueLayer
from meshlb.redis.pubsub.payloads import Publication
from meshlb.redis.transactions.multi_key_commit import Commits
from meshlb.redis.turns import for_each

AT_A_TIME: Final = 128
"""Values of one transaction that are read at the same time."""


class Version(NamedTuple):
    """The version of a key at some time, even if the key did not exist."""

    version: Ballot | None
    exists: bool

    @classmethod
    def of(cls, seen: VersionedAnswer[Value | None]) -> Self:
        """Return the version of a value that was read."""
        return cls(seen.version, seen.answer is not None)

    def is_same(self, before: "Version") -> bool:
        """Return whether the key is unchanged since `before`, as far as members remember."""
        is_forgotten = self.version == ZERO and not before.exists
        return is_forgotten or self == before


class _TriedError(Exception):
    """Rolls back changes that were only tried."""


class TransactionSnapshot(ValueLayer[Commits]):
    """The values of one attempt of a transaction.

    Attributes:
        seen: the values that were read, by key.
        after: the new values of the keys that were changed.
        publications: the messages that subscribers get once the changes are committed.
    """

    def __init__(self, values: Commits) -> None:
        super().__init__(values)
        self._name = os.urandom(16)
        self._later: list[tuple[bytes, Change[Any]]] = []
        """Changes without a waiting caller, to keys that the transaction had not read yet."""
        self._deleted: list[bytes] = []
        """The keys named in a DEL, for `delete_hidden` after the commit."""
        self.seen: dict[bytes, VersionedAnswer[Value | None]] = {}
        self.after: dict[bytes, Value | None] = {}
        self.publications: list[Publication] = []

    async def commit(self) -> bool:
        """Commit all changes at once, if no value that was read has changed; return whether so."""
        later = self._later
        self._later = []
        await self.read([key for key, _ in later])
        for key, change in later:
            self._change(key, change)
        is_done = await self._values.commit(self._name, self.seen, self.after)
        for key in self._deleted if is_done else ():
            self._values.delete_hidden(key)
        return is_done

    def delete_hidden(self, key: bytes) -> None:
        """See `SharedValues`; this takes effect with the commit."""
        self._deleted.append(key)

    @contextmanager
    def trying(self) -> Iterator[None]:
        """Roll back all changes that are made within the block."""
        with suppress(_TriedError), self.undoing():
            yield
            raise _TriedError

    @contextmanager
    def undoing(self) -> Iterator[None]:
        """Roll back all changes and publications that are made within the block if it fails."""
        after, later, count = self.after.copy(), [*self._later], len(self.publications)
        deleted = len(self._deleted)
        try:
            yield
        except BaseException:
            self.after = after
            self._later = later
            del self.publications[count:], self._deleted[deleted:]
            raise

    async def claim(self, keys: Iterable[bytes]) -> None:
        """Read values, and keep others from changing them before this transaction ends."""
        new = {key for key in keys if key not in self.seen}
        self.seen.update(await self._values.claim(self._name, new))

    def abort(self) -> None:
        """End the transaction without changing anything."""
        claimed = [key for key, (_, version) in self.seen.items() if version is None]
        if claimed:
            self._values.release_claims_soon(self._name, claimed, is_done=False)

    async def read(self, keys: Iterable[bytes]) -> None:
        """Read values, several at a time."""

        async def read_one(key: bytes) -> None:
            self.seen[key] = await self._values.fetch(key)

        unseen = [key for key in dict.fromkeys(keys) if key not in self.seen]
        await for_each(unseen, read_one, at_a_time=AT_A_TIME)

    def version_of(self, key: bytes) -> Version:
        """Return the version that a key had when the transaction read it."""
        return Version.of(self.seen[key])

    def known(self, key: bytes) -> Value | None:
        """Return the present value, within the transaction, of a key that it has read."""
        return self.after[key] if key in self.after else self.seen[key].answer

    def probable(self, key: bytes) -> Value | None:
        """Return the value of a key if this node knows it without asking others; else None."""
        return self.known(key) if key in self.seen else self._values.known(key)

    def change_soon(
        self,
        key: bytes,
        change: Change[T],
        take: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        """See `SharedValues`; if the key was not read yet, `take` is never called."""
        assert resolve is None, "a snapshot holds resolved values"
        if key not in self.seen:
            self._later.append((key, change))
            return
        try:
            take(self._change(key, change))
        except MeshlbError as error:
            take(error)

    async def change(self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        """See `SharedValues`."""
        if key not in self.seen:
            await self.read([key])
        return self._change(key, change)

    def _change(self, key: bytes, change: Change[T]) -> T:
        present = self.known(key)
        after, answer = change(present)
        if after is not present:
            self.after[key] = after
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        """See `SharedValues`."""
        await self.read([key])
        return VersionedAnswer(self.known(key), self.seen[key].version)

    async def sync_keys(self, after: bytes | None, limit: int) -> bytes | None:
        """See `SharedValues`."""
        return await self._values.sync_keys(after, limit)

    def keys(self, after: bytes | None, limit: int, upto: bytes | None = None) -> list[bytes]:
        """See `SharedValues`."""
        while found := self._values.keys(after, limit, upto):
            changed = {key: value for key, value in self.after.items() if key <= found[-1]}
            here = {key for key in found if changed.get(key, key) is not None}
            here |= {
                key
                for key, value in changed.items()
                if value is not None and (after is None or key > after)
            }
            if here:
                return sorted(here)
            after = found[-1]
        new = [key for key, value in self.after.items() if value is not None]
        return sorted(key for key in new if after is None or key > after)[:limit]
