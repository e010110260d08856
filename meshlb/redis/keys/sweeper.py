"""Removes the parts of large keys, once no value that refers to them can come back.

The members agree on a key and on each of its parts separately. After a partition, the key gets the
value of either side, but a part that one side has deleted is gone for both. So it is not enough
that this node's value does not refer to a part. One of these has to hold as well:

- The key did refer to the part, and the majority has agreed on a later value, whose proposer is
  present. That one wins against whatever a minority has made from the earlier ones.
- This node has created the part, and has lost no voter since, nor has a peer reached one that this
  node does not. So no absent node knows of the part.
- All voters are present, none of them refers to the part, and it is too old to be about to be used.

A sweep must not write a client's key: that would undo the changes which a minority has made to it.
So while a voter is absent, it uses only the records of this node and of its peers.

Spec: protocol/spec/values.md, "Large keys".
"""

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

import trio

from meshlb.core.consensus.value import SharedValues, Standing, Value, read_unchanged
from meshlb.errors import MeshlbError, ValuesError
from meshlb.net.containment import keep_running
from meshlb.redis.keys.document import DocumentError
from meshlb.redis.keys.part_keys import CHUNK_RANGE, PART_RANGE, needed_keys, owner_of, owner_prefix
from meshlb.redis.keys.removal import delete_all
from meshlb.redis.time_slices import TaskPace

SWEEP_INTERVAL_S: Final = 300.0
"""The interval between sweeps, which search for parts that no key refers to.

Another node's part is removed only when two sweeps in a row find it unused, because a new part is
stored before its key refers to it.
"""

MINORITY_SWEEP_INTERVAL_S: Final = 5.0
"""The interval between sweeps while a minority of several nodes creates parts.

There only a part's creator may remove it, and it takes a sweep to find those that peers replace.
"""

KEYS_PER_PAGE: Final = 500
"""The number of parts that a sweep lists in one go, before other tasks may run."""


class Sweeper:
    """Removes the unused parts of all keys. A node has one instance."""

    def __init__(self, values: SharedValues) -> None:
        self._values = values
        self._own_keys: set[bytes] = set()
        """The stored keys of the parts that this node has created in the epoch `_own_epoch`."""
        self._own_epoch = 0
        self._needed: set[bytes] = set()
        """The stored keys of the parts that a sweep has found in use, while they exist."""
        self._unused: set[bytes] = set()
        """The stored keys of the parts that the last sweep has found unused, and has left."""
        self._final_since: float | None = None
        """`Standing.final_since` during the last sweep."""
        self._minority_has_work = trio.Event()

    def note_created(self, keys: Iterable[bytes], before: Standing) -> None:
        """Note the parts that a change has created, now that it has ended, in whichever way.

        `before` is the standing of this node before it stored the first one.
        """
        standing = self._values.standing
        if standing.epoch == before.epoch and not (standing.has_all_voters or standing.has_relay):
            self._own_keys_in(standing).update(keys)
            if not (standing.is_final or standing.is_isolated):
                self._minority_has_work.set()

    def _own_keys_in(self, standing: Standing) -> set[bytes]:
        """Return the keys of the parts that this node has created, and no absent voter can have."""
        if standing.epoch != self._own_epoch:
            self._own_epoch = standing.epoch
            self._own_keys = set()
        return self._own_keys

    # Parts that a change has left --------------------------------------------------------

    def remove_soon(self, owner: bytes, keys: set[bytes]) -> None:
        """Start to remove parts that a change of `owner` has replaced, or stored but never used.

        The task continues if the client leaves. A sweep finds the parts that have to stay for now.
        """
        standing = self._values.standing
        if not standing.is_final:
            keys = keys & self._own_keys_in(standing)
        if keys:
            trio.lowlevel.spawn_system_task(
                keep_running, "Redis server", self._remove, owner, keys, standing
            )

    async def _remove(self, owner: bytes, keys: set[bytes], standing: Standing) -> None:
        """Delete those of `keys` that `owner` does not need after a change of this node."""
        with suppress(MeshlbError):  # The next sweep or another node removes them.
            # The change may have been made in a minority, or be a transaction whose write intent
            # could still be undone. This read settles both.
            unused = await self._find_unused(owner, keys)
            if standing.is_final or standing.is_isolated:
                await self._delete(unused, standing)
            else:
                await self._delete_if_peers_agree(owner, unused, standing)

    async def _delete_if_peers_agree(
        self, owner: bytes, keys: set[bytes], standing: Standing
    ) -> None:
        """Delete those of `keys` that neither this node's record of `owner` needs, nor a peer's."""
        if not keys or self._values.standing != standing:
            return
        values = await self._values.peek_with_peers(owner)
        kept = keys if values is None else _needed_by_any(owner, values, keys)
        if kept and not standing.is_final:
            self._minority_has_work.set()
        await self._delete(keys - kept, standing)

    async def _delete(self, keys: set[bytes], standing: Standing) -> None:
        """Delete parts that were found unused in this `standing`, unless it has changed."""
        if self._values.standing == standing:
            self._own_keys -= keys
            self._unused -= keys
            await delete_all(self._values, sorted(keys))

    async def _find_unused(self, owner: bytes, keys: set[bytes]) -> set[bytes]:
        """Read the key `owner`, and return those of `keys` that it does not need."""
        value = await self._values.change(owner, read_unchanged)
        # This node may still have a value that only seems expired, while the clock is a guess.
        return keys - needed_keys(owner, value, keys) - self._needed_locally(owner, keys)

    def _needed_locally(self, owner: bytes, keys: set[bytes]) -> set[bytes]:
        """Return those of `keys` that `owner` needs according to this node's own record."""
        return _needed_by_any(owner, self._values.peek(owner), keys)

    # Sweeps ------------------------------------------------------------------------------

    async def run(self) -> None:
        """Remove the parts that expired keys and failed nodes have left behind, until cancelled."""
        while True:
            await self._wait_until_due()
            with suppress(MeshlbError):  # The next sweep or another node removes them.
                await self.sweep()

    async def _wait_until_due(self) -> None:
        """Wait for `SWEEP_INTERVAL_S`, on which the majority relies; a minority may wait less."""
        with trio.move_on_after(SWEEP_INTERVAL_S):
            while True:
                await self._minority_has_work.wait()
                await trio.sleep(MINORITY_SWEEP_INTERVAL_S)
                self._minority_has_work = trio.Event()
                if not self._values.standing.is_final:
                    return

    async def sweep(self) -> None:
        """Delete the parts that may be removed, if the last sweep has found them unused too."""
        standing = self._values.standing
        earlier_unused = self._unused
        self._unused = set()
        has_rejoined = standing.is_final and standing.final_since != self._final_since
        if has_rejoined and not standing.has_all_voters:
            # This node's records may be a minority's, which can still lose to an absent voter's.
            earlier_unused = set()
        self._final_since = standing.final_since

        groups: list[set[bytes]] = []
        with suppress(ValuesError):  # A node without a vote has no keys to list.
            groups = await self._list_parts()
        stored = {key for group in groups for key in group}
        self._needed &= stored
        self._own_keys = {key for key in self._own_keys if key in stored or self._values.peek(key)}
        pace = TaskPace()
        for keys in groups:
            with suppress(DocumentError):  # A damaged value must not keep the others' parts.
                await self._sweep_owner(keys, earlier_unused, standing)
            await pace.yield_if_due()
        if not (standing.is_final or self._unused.isdisjoint(self._own_keys_in(standing))):
            self._minority_has_work.set()

    async def _list_parts(self) -> list[set[bytes]]:
        """Return the stored keys of all parts at this node, grouped by their owners."""
        groups = await list_parts(self._values, *PART_RANGE)
        return groups + await list_parts(self._values, *CHUNK_RANGE)

    async def _sweep_owner(
        self, keys: set[bytes], earlier_unused: Collection[bytes], standing: Standing
    ) -> None:
        """Sweep the parts under `keys`, which belong to one owner."""
        owner = find_owner(self._values, keys)
        if not owner:
            return

        if standing.has_all_voters:
            unused = await self._find_unused(owner, keys)
            removable = unused
        else:
            # Even a read may have to write the key, as when an earlier attempt has left a promise.
            unused = keys - self._needed_locally(owner, keys)
            removable = unused & self._own_keys_in(standing)
            if standing.is_final and not self._values.may_be_superseded(owner):
                removable |= unused & self._needed

        self._needed |= keys - unused
        self._unused |= unused
        # Even with all voters, one may have just returned, and not yet handed over its changes.
        await self._delete_if_peers_agree(owner, removable.intersection(earlier_unused), standing)


async def list_parts(values: SharedValues, after: bytes, end: bytes) -> list[set[bytes]]:
    """Return this node's stored keys of parts between `after` and `end`, grouped by their owners.

    Raises:
        ValuesError: this node does not have all keys.
    """
    groups: dict[bytes, set[bytes]] = {}
    while page := [key for key in values.keys(after, KEYS_PER_PAGE, end) if key < end]:
        for key in page:
            groups.setdefault(owner_prefix(key), set()).add(key)
        after = page[-1]
        await trio.lowlevel.checkpoint()
    return [*groups.values()]


def find_owner(values: SharedValues, keys: set[bytes]) -> bytes:
    """Return the owner of a group of parts; empty if they are gone, or from 0.9.0 or before.

    Raises:
        DocumentError: a part is damaged.
    """
    # The owner cannot be derived from a part's key, but each part records it.
    last_key = max(keys)
    parts = values.peek(last_key)
    return owner_of(last_key, parts[0]) if parts else b""


def _needed_by_any(owner: bytes, values: Iterable[Value], keys: set[bytes]) -> set[bytes]:
    """Return those of `keys` that `owner` needs with any of these `values`."""
    return {key for value in values for key in needed_keys(owner, value, keys)}
