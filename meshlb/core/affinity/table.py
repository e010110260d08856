"""The stick table as the proxy sees it, independent of its implementation.

It maps each session key to a *pin*, which names the backend. In a node's main process, it is
implemented by the replica and the claim machine of the process; in a worker process, by the shared
store and a socket to the main process; in a test, by a dict. The proxy must not know which.
`ClosedTable` is for a data plane that serves nobody.

Spec: protocol/spec/pins.md.
"""

from array import array
from collections.abc import Callable
from typing import Final, NoReturn, Protocol

from meshlb.core.pins.pin import Pin, Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import SessionKey

CHANGE_COUNTERS: Final = 1 + (1 << 16)
"""The length of `StickTable.change_counters`: one counter for all keys, and one for each first two
bytes."""


def counter_index_of(change_counters: memoryview, key: bytes) -> int:
    """Return the index of the change counter that `key` shares with few others."""
    return 1 + (key[0] << 8 | key[1]) % (len(change_counters) - 1)


def change_count_of(change_counters: memoryview, key: bytes) -> int:
    """Return a counter that changes when the pin of `key` moves; 0 if moves are not tracked."""
    of_all = change_counters[0]
    return of_all and of_all + change_counters[counter_index_of(change_counters, key)]


class StickTable(Protocol):
    """The pins of the cluster, shared by all connections of a process.

    With `mode = "available"`, no method raises because the cluster is slow, partitioned or absent:
    instead stickiness weakens (to a provisional pin), and the client is served. With `mode =
    "strict"`, a node neither starts nor moves a session while it is cut off from the majority or
    the cluster does not answer in time: claims end in `NoQuorumError`, and a minted key is claimed
    like any other. Requests still follow agreed pins.
    """

    @property
    def is_strict(self) -> bool:
        """Whether a session starts only once primary and backup agree on its pin.

        If so, a pin is created unclaimed only for a cookie that a client brings back.
        """

    @property
    def change_counters(self) -> memoryview:
        """Counters of 8 bytes; a key's count (`change_count_of`) changes when it gets a new pin.

        New keys, touches and expiries do not change it. So a caller that reads it before a look-up
        may follow the pin without another look-up, until it changes or the pin expires. The first
        counter is for all keys; if it is 0, every request has to look up its pin.
        """

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        """Return the pin of `key` that is live at table time `now`: no tombstone, nothing expired.

        It is on the hot path of every request, so it never waits and never talks to a peer.
        """

    def claim_soon(
        self, proposal: Proposal, on_done: Callable[[Pin | NoQuorumError], None]
    ) -> None:
        """Agree with the cluster on one pin for the proposal's key, and pass it to `on_done`.

        The pin may name another backend than the proposal: the first claim wins. Concurrent claims
        of one key at one node share one answer. If primary and backup stay silent, the result is a
        pin of rank `PROVISIONAL`.

        To move a key away from an unusable backend, name that backend in `moved_from` and its pin's
        epoch in `moved_from_epoch`.

        Args:
            on_done: called once, perhaps before this method returns; must not raise. It gets an
                error only in strict mode, see above.
        """

    async def claim(self, proposal: Proposal) -> Pin:
        """Agree with the cluster on one pin, like `claim_soon`, and wait for it.

        Raises:
            NoQuorumError: in strict mode, see above.
        """

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> Pin:
        """Pin a key that no other node can be claiming, and replicate the pin.

        The key is either new, because its load-balancer cookie has just been minted, or from a
        cookie that a client brought back and whose pin this table lacks. `epoch` is that of the
        cookie in the second case, and None in the first. If the table holds a newer pin after all,
        that one is returned.

        Raises:
            NoQuorumError: in strict mode, for a minted key.
        """

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        """Record that `pin` was used now: it expires `ttl_s` seconds from now.

        It is cheap enough to call for each request: nothing is written or sent until a quarter of
        `ttl_s` has passed since the last time.
        """

    def touch_unseen(self, key: SessionKey, ttl_s: float) -> None:
        """Record a use of a session for which `look_up` has found no pin.

        A worker cannot read the pins that the main process has only in memory.
        """


_REASON: Final = "this process has no stick table"


class ClosedTable:
    """A table that knows no key, and makes no pin."""

    is_strict: Final = True
    change_counters: Final = memoryview(array("Q", [0]))

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        return None

    def claim_soon(
        self, proposal: Proposal, on_done: Callable[[Pin | NoQuorumError], None]
    ) -> None:
        on_done(NoQuorumError(_REASON))

    async def claim(self, proposal: Proposal) -> NoReturn:
        """Always raise `NoQuorumError`."""
        raise NoQuorumError(_REASON)

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> NoReturn:
        """Always raise `NoQuorumError`."""
        raise NoQuorumError(_REASON)

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        """Do nothing, because there is no pin to keep alive."""

    def touch_unseen(self, key: SessionKey, ttl_s: float) -> None:
        """Do nothing, like `touch`."""
