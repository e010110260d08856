"""Keeps the stick table usable while the node is upgraded to a new process.

Suppose a login is in progress when the old process leaves the cluster and closes its stick table.
The session in the response still needs a pin, that is, an entry in the table, which it gets by a
claim that the cluster agrees on. So pools use this wrapper, which normally just calls the real
table.

While the wrapper is paused, it queues each claim and look-up as a `PinQuery`. The new process
answers these (see `workers/upgrade/control_channel.py`). If the upgrade fails, this process
answers them after it has rejoined the cluster. An unanswered query is submitted again, which is
safe: a second claim of a key finds the pin of the first. Touches, which record that a pin was used,
are collected for whichever of the two processes has the table next.

Decision: docs/adr/0053-connections-that-cannot-move-stay.md.
"""

import enum
import itertools
from array import array
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import trio

from meshlb.core.affinity.pins.pin_keeper import renew_pins
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.pins.pin import Pin, Proposal, new_pin
from meshlb.errors import NoQuorumError
from meshlb.model import NodeName, SessionKey
from meshlb.net.callbacks import answer_of
from meshlb.wire.messages import Rank

QUERIES_MAX: Final = 65_536
"""The most queries that wait in a paused table; a further claim is refused, and gets 503.

This is also the most keys whose touches are collected; further touches are lost.
"""

_UNCACHEABLE: Final = memoryview(array("Q", [0]))
"""A value for `StickTable.change_counters` that keeps routing decisions from being cached."""


type PinAnswer = Pin | NoQuorumError | None
"""The pin; an error if a claim was refused; None if a look-up has found nothing."""


class PinVerb(enum.StrEnum):
    """The `StickTable` methods whose calls are queued while the table is paused."""

    LOOK_UP = "look-up"
    CLAIM = "claim"
    CREATE = "create"


class PinQuery(NamedTuple):
    """A call of a `StickTable` method, with its arguments."""

    verb: PinVerb
    key: SessionKey
    proposal: Proposal | None = None
    """The pin that this node proposes for the key; None for a look-up."""
    epoch: int | None = None
    """For `CREATE`, the pin's version in the cookie that a client has brought back; None for a
    newly generated key.
    """


class _UnknownKeyError(Exception):
    """Raised within `call_with_lookups` at a look-up whose answer has yet to be fetched."""

    def __init__(self, key: SessionKey) -> None:
        self.key = key


class PinsDuringUpgrade:
    """A `StickTable` that forwards calls to the real table, or queues them while it is paused.

    Attributes:
        is_paused: whether the real table is closed, because an upgrade is in progress.
    """

    def __init__(self, table: StickTable, now: Callable[[], float]) -> None:
        """Pass everything on to `table`, whose clock is `now`."""
        self._table: StickTable | None = table
        """The real table; None while paused."""
        self._now = now
        self._was_strict = self.is_paused = self._nobody_answers = False
        self._query_ids = itertools.count()
        self._pending: dict[int, tuple[PinQuery, Callable[[Any], None]]] = {}
        """The unanswered queries with their callbacks, by query id."""
        self._unsent: list[int] = []
        """The ids of the queries that `take_queries` has yet to return."""
        self._has_unsent = trio.Event()
        self._touches: dict[SessionKey, float] = {}
        """The keys that were used while the table was paused, each with its longest ttl."""
        self._fetched: dict[SessionKey, Pin | None] | None = None
        """The results of look-ups for the current call of `call_with_lookups`; None outside that
        call.
        """

    def now(self) -> float:
        """Return the time by the stick table's clock, in seconds."""
        return self._now()

    # The methods of `StickTable`

    @property
    def is_strict(self) -> bool:
        """Whether a session starts only once the cluster has agreed on its pin."""
        return self._was_strict if self._table is None else self._table.is_strict

    @property
    def change_counters(self) -> memoryview:
        """The counters by which cached routing decisions are invalidated when a pin changes."""
        return _UNCACHEABLE if self._table is None else self._table.change_counters

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        """Return the live pin of `key`.

        While paused, pins are found only within `call_with_lookups`.
        """
        if self._table is not None:
            return self._table.look_up(key, now)
        if self._fetched is None:
            return None
        if key not in self._fetched:
            # `call_with_lookups` catches this, fetches the pin, and starts over.
            raise _UnknownKeyError(key)
        pin = self._fetched[key]
        # The pin may have expired while the decision waited for another key.
        return pin if pin is not None and pin.is_live(now) else None

    def claim_soon(
        self, proposal: Proposal, on_done: Callable[[Pin | NoQuorumError], None]
    ) -> None:
        """Have the cluster agree on a pin for the proposal's key, and pass it to `on_done`."""
        self.submit(PinQuery(PinVerb.CLAIM, proposal.key, proposal), on_done)

    async def claim(self, proposal: Proposal) -> Pin:
        return await answer_of(partial(self.claim_soon, proposal))

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> Pin:
        """Pin a key that no other node can be claiming, such as that of a new cookie."""
        if self._table is not None:
            return self._table.create_unclaimed(proposal, epoch=epoch)
        self.submit(PinQuery(PinVerb.CREATE, proposal.key, proposal, epoch), lambda answer: None)
        # The real table will set the pin's rank (who has agreed on it), stamp and claimer. This
        # stand-in is only used for routing.
        return new_pin(
            proposal,
            epoch=epoch or 0,
            rank=Rank.PROVISIONAL,
            stamp_ms=0,
            claimer=NodeName(""),
            now=self._now(),
        )

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        """Postpone the expiry of `pin`, which was just used."""
        if self._table is not None:
            self._table.touch(key, pin, ttl_s)
        else:
            self.touch_unseen(key, ttl_s)

    def touch_unseen(self, key: SessionKey, ttl_s: float) -> None:
        """Like `touch`, for a session whose pin `look_up` has not found, but which may have one."""
        if self._table is not None:
            self._table.touch_unseen(key, ttl_s)
        elif key in self._touches or len(self._touches) < QUERIES_MAX:
            self._touches[key] = max(ttl_s, self._touches.get(key, 0.0))

    def take_touches(self) -> dict[SessionKey, float]:
        """Return and forget the keys that were used while paused, each with its ttl."""
        touches = self._touches
        self._touches = {}
        return touches

    async def call_with_lookups[T](self, make_decision: Callable[[float], T]) -> T:
        """Return the result of `make_decision`, fetching the pins that it looks up while paused.

        `make_decision` is interrupted at each key that has to be fetched, and is called again. So
        it must change nothing before its last look-up. Its argument is the stick table's time at
        each call, because a pin may expire during a fetch.
        """
        fetched: dict[SessionKey, Pin | None] = {}
        while True:
            self._fetched = fetched
            try:
                return make_decision(self._now())
            except _UnknownKeyError as error:
                key = error.key
            finally:
                self._fetched = None
            query = PinQuery(PinVerb.LOOK_UP, key)
            fetched[key] = await answer_of(partial(self.submit, query))

    # Queries

    def submit(self, query: PinQuery, on_answer: Callable[[Any], None]) -> None:
        """Call `on_answer` once with a `PinAnswer`, perhaps before this method returns."""
        query_id = next(self._query_ids)
        self._pending[query_id] = query, on_answer
        self._execute_or_queue(query_id, query)

    def _execute_or_queue(self, query_id: int, query: PinQuery) -> None:
        table = self._table
        verb, key, proposal, epoch = query
        if table is None:
            self._queue_or_refuse(query_id, verb)
        elif proposal is None:  # Only a look-up has no proposal.
            self.deliver_answer(query_id, table.look_up(key, self._now()))
        elif verb is PinVerb.CLAIM:
            table.claim_soon(proposal, partial(self.deliver_answer, query_id))
        elif epoch is None and table.is_strict:
            # A table in strict mode pins no newly generated key without a claim. The previous
            # process asks for that because it had another mode.
            self.deliver_answer(query_id, None)
        else:
            self.deliver_answer(query_id, table.create_unclaimed(proposal, epoch=epoch))

    def _queue_or_refuse(self, query_id: int, verb: PinVerb) -> None:
        """Queue a query for the new process; refuse it if nobody answers or too many wait."""
        if not self._nobody_answers and len(self._pending) <= QUERIES_MAX:
            self._unsent.append(query_id)
            self._has_unsent.set()
        elif verb is PinVerb.CLAIM:
            reason = "another process of this node has taken over its sessions"
            self.deliver_answer(query_id, NoQuorumError(reason))
        else:
            self.deliver_answer(query_id, None)

    def deliver_answer(self, query_id: int, answer: PinAnswer) -> None:
        """Pass `answer` to the callback of a query, unless the query has been answered already."""
        pending = self._pending.pop(query_id, None)
        if pending is not None:
            query, on_answer = pending
            if answer is None and query.verb is PinVerb.CLAIM:
                # Release 0.10.0 answers a fetch as a look-up; see `pin_queries`.
                answer = NoQuorumError("the key has no pin")
            on_answer(answer)

    async def take_queries(self) -> dict[int, PinQuery]:
        """Wait for queries that have not been sent to the new process, and return them by id."""
        await self._has_unsent.wait()
        unsent = self._unsent
        self._unsent = []
        self._has_unsent = trio.Event()
        return {
            query_id: self._pending[query_id][0] for query_id in unsent if query_id in self._pending
        }

    def resubmit_pending(self, *, nobody_answers: bool = False) -> None:
        """Submit all unanswered queries again, because a new process or table answers from now on.

        With `nobody_answers`, claims are refused instead, and look-ups find nothing.
        """
        self._nobody_answers = nobody_answers
        self._unsent = []
        for query_id, (query, _) in list(self._pending.items()):
            self._execute_or_queue(query_id, query)

    # Switching the real table

    def pause(self) -> None:
        """Stop using the table, which is about to close; its open claims become queries."""
        self._was_strict = self.is_strict
        self._table = None
        self.is_paused = True
        self.resubmit_pending()

    def use(self, table: StickTable, now: Callable[[], float]) -> None:
        """Pass everything on to `table` from now on, beginning with the open queries."""
        self._table = table
        self._now = now
        self.is_paused = False
        self.resubmit_pending()
        for key, ttl_s in self.take_touches().items():
            renew_pins(table, key, ttl_s, now())
