"""The stick table as the proxy sees it, independent of its implementation.

The table maps each session key to a pin, the entry that names the session's backend. To claim a key
is to have the cluster agree on its pin; two nodes, the key's primary and backup, decide.

In a node's main process, `meshlb.cluster.pins.stick_table.MemberTable` implements the table. In a
worker, `meshlb.workers.table.WorkerTable` reads the shared store, and sends claims to the main
process. The proxy must not know which it has. `ClosedTable` is for a data plane that serves nobody.

Spec: protocol/spec/pins.md.
"""

from array import array
from collections.abc import Callable
from typing import Final, NoReturn, Protocol

from meshlb.core.pins.pin import Pin, Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import SessionKey


class StickTable(Protocol):
    """The pins of the cluster, shared by all connections of a process.

    With `mode = "available"`, no method raises because the cluster is slow, partitioned or absent.
    Instead stickiness weakens (to a provisional pin, which one node makes alone), and the client is
    served.

    With `mode = "strict"`, a node neither starts nor moves a session while it is cut off from the
    majority or the cluster does not answer in time. Claims then end in `NoQuorumError`. Even the
    random key of a new load-balancer cookie is claimed like any other. Requests still follow agreed
    pins.
    """

    @property
    def is_strict(self) -> bool:
        """Whether a session starts only once the key's primary and backup agree on its pin.

        If so, `create_unclaimed` is only for a cookie that a client brings back.
        """

    @property
    def change_counters(self) -> memoryview:
        """The 8-byte counters by which cached routing decisions are invalidated.

        A key's count (`change_count_of`) changes when its pin is replaced, but not for new keys,
        touches and expiries. So a caller that reads the count before a look-up may follow the pin
        without another look-up, until the count changes or the pin expires. The first counter is
        for all keys; if it is 0, every request has to look up its pin.
        """

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        """Return the pin of `key`; None if it has none, was unpinned, or has expired by `now`.

        `now` is in table time: the wall clock at the process's start, plus the monotonic time
        since. This is on the hot path of every request, so it never waits or talks to a peer.
        """

    def claim_soon(
        self, proposal: Proposal, on_done: Callable[[Pin | NoQuorumError], None]
    ) -> None:
        """Agree with the cluster on one pin for the proposal's key, and pass it to `on_done`.

        The pin may name another backend than the proposal: the first claim wins. Concurrent claims
        of one key at one node share one answer. If primary and backup stay silent, the result is a
        pin of rank `PROVISIONAL`.

        To move a key away from an unusable backend, name that backend in `moved_from` and its pin's
        epoch (how often the key has been pinned again) in `moved_from_epoch`.

        Args:
            on_done: called once, perhaps before this method returns; must not raise. It gets an
                error only in strict mode, see above, or for a fetch (`FETCH_BACKEND`).
        """

    async def claim(self, proposal: Proposal) -> Pin:
        """Agree with the cluster on one pin, like `claim_soon`, and wait for it.

        Raises:
            NoQuorumError: in strict mode, see above.
        """

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> Pin:
        """Pin a key that no other node can be claiming, and replicate the pin.

        The key is either new, because it was just minted (generated) for a new cookie, or from a
        cookie that a client brought back and whose pin this table lacks. `epoch` is that of the
        cookie in the second case, and None in the first. If the table holds a newer pin after all,
        that one is returned.

        Raises:
            NoQuorumError: in strict mode, for a minted key.
        """

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        """Record that `pin` was used now: it expires `ttl_s` seconds from now.

        It is cheap enough to call for each request: nothing is written or sent until
        `touch_gain_s` has passed since the last time.
        """

    def touch_unseen(self, key: SessionKey, ttl_s: float) -> None:
        """Record a use of a session for which `look_up` has found no pin.

        The pin may exist nevertheless: a worker cannot read the pins that the main process has only
        in memory.
        """


_NO_TABLE_MESSAGE: Final = "this process has no stick table"


class ClosedTable:
    """A table that knows no key, and makes no pin."""

    is_strict: Final = True
    change_counters: Final = memoryview(array("Q", [0]))

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        return None

    def claim_soon(
        self, proposal: Proposal, on_done: Callable[[Pin | NoQuorumError], None]
    ) -> None:
        on_done(NoQuorumError(_NO_TABLE_MESSAGE))

    async def claim(self, proposal: Proposal) -> NoReturn:
        """Always raise `NoQuorumError`."""
        raise NoQuorumError(_NO_TABLE_MESSAGE)

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> NoReturn:
        """Always raise `NoQuorumError`."""
        raise NoQuorumError(_NO_TABLE_MESSAGE)

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        """Do nothing, because there is no pin to keep alive."""

    def touch_unseen(self, key: SessionKey, ttl_s: float) -> None:
        """Do nothing, like `touch`."""
