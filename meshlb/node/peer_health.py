"""Asks the other members before a session leaves a backend that this node cannot reach.

If one of them reaches it, the fault is here, and the pin stays: the fault may pass, or this node's
clients may fail over to another node. This only delays claims, and has no part in the agreement.

A *room*, which is all clients of a shared key, is held back for longer: for as long as another
member reaches its backend, and for `STALL_S_MAX` at a backend that keeps its connections. A *roll
call* asks about no backend, only to find out whether all members answer.

The stick table calls `check_move` before it repins a session. That sends a `ReachQuery` to other
members, which probe the backend (`_answer`). `_form` turns their answers into a `_PeerHealth`,
which all sessions of that backend share for `VALID_S`.

Spec: protocol/spec/addresses.md, A19; protocol/spec/pins.md, "Shared keys".
"""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import field
from typing import Final, NamedTuple

import trio

from meshlb.bounded import keep_newest
from meshlb.cluster.asking import Survey, Waiter, query_number, unreachable_nodes
from meshlb.cluster.mesh import Mesh
from meshlb.core.fitness.checks import Duty
from meshlb.errors import UpstreamError
from meshlb.model import Address, BackendName, BackendState, MemberState, NodeName, PoolName
from meshlb.net.callbacks import answer_of
from meshlb.net.containment import Contained, call_each, run_once
from meshlb.net.sockets.connecting import connect_tcp, describe_address
from meshlb.node.sensors.pools import is_shared
from meshlb.outcomes import Reason
from meshlb.records import dataclass
from meshlb.upstream.backend import ASKS_FOR_DRAIN, Backend, is_endpoint
from meshlb.upstream.backend_watch import BackendWatch
from meshlb.upstream.pool import Pool
from meshlb.wire.topics import Topic
from meshlb.wire.versions import Feature

ASKED_MAX: Final = 3
"""How many members are asked; for rooms, all are."""

ANSWER_S_MAX: Final = 0.5
"""How long sessions wait for the members' answers; then they move."""

VALID_S: Final = 1.0
"""How long an answer is used for further sessions."""

KEPT_S_MAX: Final = 60.0
"""How long pins stay at a backend that only other members reach. Clients that still come here then
cannot fail over, so they need a backend that all nodes reach."""

FORGET_S: Final = 600.0
"""After this long without a session that wants to leave a backend, `KEPT_S_MAX` begins again."""

STALL_S_MAX: Final = 15.0
"""How long rooms stay at a backend that no member can use, but that has not dropped its
connections. That outlasts a stall of some seconds and the probes after it; the rooms of a machine
that has lost power wait as long."""

MISSED_S_MAX: Final = 600.0
"""How long a dead member is assumed to serve rooms behind a partition; then balancing resumes."""

PRESENT_S_PER_MEMBER: Final = 0.02
"""How long a complete roll call is valid, for each member that was asked. So a node sends and
answers at most 50 of these queries a second, in a cluster of any size."""

ABSENT_S: Final = 2.0
"""How long an incomplete roll call is valid; by then the silent member is usually suspected."""

_PART: Final = "checks before a session moves"

BACKENDS_MAX: Final = 1_024
"""How many backends are remembered, and how many are probed for other members at a time."""


class ReachQuery(NamedTuple):
    """A request to probe a backend, or one address of it, now."""

    number: int
    pool: PoolName
    backend: BackendName
    address: str


QUERY: Final = Topic("reach-question", ReachQuery, in_lockdown=True)
ANSWER: Final = Topic("reach-answer", tuple[int, bool], in_lockdown=True)
"""The number of a query, and whether the sender can use the backend."""


@dataclass(slots=True)
class _PeerHealth:
    at: float = -math.inf
    """When the members' answers were last evaluated."""
    kept_until: float | None = None
    """Until when pins stay; None if the backend is at fault."""
    stalled_at: float = -math.inf
    """For rooms: since when no member is known to reach the backend; infinite while one does."""
    waiting: list[Callable[[bool], None]] = field(default_factory=list)

    @property
    def may_move(self) -> bool:
        return self.kept_until is None or self.at >= self.kept_until


class PeerHealthChecks:
    """This node's queries about backends, and its answers to those of others."""

    def __init__(
        self,
        mesh: Mesh,
        pools: Callable[[], Mapping[PoolName, Pool]],
        watch: BackendWatch,
        *,
        is_in_use: Callable[[Backend], bool],
    ) -> None:
        self._mesh = mesh
        self._pools = pools
        self._watch = watch
        self._health: dict[tuple[PoolName, BackendName, bool], _PeerHealth] = {}
        """What the peers last found, by (pool, backend, whether it is for rooms)."""
        self._is_in_use = is_in_use
        self._began_at = trio.current_time()
        self._roll_waiting: list[Callable[[bool], None]] = []
        self._is_complete = False
        self._roll_valid_until = -math.inf
        self._answers = Survey[bool]()
        self._waiter = Waiter()
        self._nursery: trio.Nursery | None = None
        mesh.broadcasts.handle(QUERY, self._receive_query)
        mesh.broadcasts.handle(ANSWER, self._receive_answer)

    async def run(self) -> None:
        """Ask and answer until cancelled."""
        self._health.clear()  # The queries of a run that has failed get no answers.
        self._roll_waiting.clear()
        async with trio.open_nursery() as self._nursery:
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def _find(self, pool: PoolName, name: BackendName, *, is_room: bool) -> Backend | None:
        """Return the backend or endpoint `name`; None if its pins may move without asking."""
        backends = self._pools()[pool].backends if pool in self._pools() else {}
        found = backends.get(name)
        if is_endpoint(name):
            found = next(
                (e for b in backends.values() for e in b.endpoints if e.code == name), None
            )
        if found is not None and is_room:
            is_ordered_out = found.admin_state is BackendState.MAINTENANCE or found.is_retired
            is_idle_backup = found.is_cut_off and found.healthy and not found.is_falling
            return None if is_ordered_out or is_idle_backup else found
        if (
            found is None
            or found.admin_state is not BackendState.UP
            or not is_shared(found.configured_backend)
        ):
            return None
        return found

    def check_move(
        self,
        pool: PoolName,
        name: BackendName,
        then: Callable[[bool], None],
        *,
        is_room: bool = False,
    ) -> None:
        """Call `then`, perhaps at once, with whether sessions, or rooms, may leave a backend."""
        backend = self._find(pool, name, is_room=is_room)
        health = self._health.get((pool, name, is_room)) or _PeerHealth()
        if backend is None or self._nursery is None:
            # While `run` is not running, nobody can be asked: sessions move, and rooms stay.
            then(backend is None or not is_room)
        elif trio.current_time() < health.at + VALID_S:
            then(health.may_move)
        elif health.waiting:
            health.waiting.append(then)
        elif (asked := self._to_ask(is_room=is_room)) or is_room:
            keep_newest(self._health, (pool, name, is_room), health, BACKENDS_MAX)
            query = ReachQuery(query_number(), pool, name, describe_address(backend.address))
            self._nursery.start_soon(self._ask, asked, query, health, backend if is_room else None)
            health.waiting.append(then)
        else:
            then(True)

    def _to_ask(self, *, is_room: bool) -> list[NodeName]:
        return [
            each.name
            for each in self._mesh.proxies()
            if each.name != self._mesh.name
            and each.state is MemberState.ALIVE
            and Feature.FITNESS in each.versions.features
            and (is_room or Duty.AWAITED not in self._mesh.fitness.given_up(each.name))
        ][: None if is_room else ASKED_MAX]

    async def _collect(self, asked: list[NodeName], query: ReachQuery) -> list[bool]:
        with self._answers.collecting(query.number) as answers:
            for member in asked:
                self._mesh.best_effort.post(QUERY, query, to=member)
            await self._waiter.until(
                lambda: any(answers.values()) or len(answers) >= len(asked), timeout_s=ANSWER_S_MAX
            )
        return list(answers.values())

    async def _ask(
        self,
        asked: list[NodeName],
        query: ReachQuery,
        health: _PeerHealth,
        of_rooms: Backend | None,
    ) -> None:
        """Bring `health` up to date, and tell those that wait; after a bug, only rooms stay."""
        with Contained(_PART) as asking:
            await self._form(asked, query, health, of_rooms)
        if asking.has_failed:
            health.kept_until = None if of_rooms is None else math.inf
        health.at = trio.current_time()
        waiting = health.waiting
        health.waiting = []
        call_each(_PART, waiting, health.may_move)

    async def _form(
        self,
        asked: list[NodeName],
        query: ReachQuery,
        health: _PeerHealth,
        of_rooms: Backend | None,
    ) -> None:
        """Ask the members, and update `health`. `of_rooms` is None unless it is about rooms."""
        answers = await self._collect(asked, query)
        # If probes pass here too, they do not show what is wrong with the backend.
        is_down = of_rooms is not None and not (of_rooms.healthy or self._rest_counts(of_rooms))
        is_reached = any(answers) and (is_down or not await self._passes(query))
        if of_rooms is not None:
            await self._judge_rooms(
                of_rooms, health, is_reached=is_reached, lacks_answer=len(answers) < len(asked)
            )
        elif not is_reached:
            health.kept_until = None
        elif health.kept_until is None or trio.current_time() > health.at + FORGET_S:
            health.kept_until = trio.current_time() + KEPT_S_MAX

    def _rest_counts(self, backend: Backend) -> bool:
        """Return whether requests that failed only at this node may move the rooms of `backend`."""
        pool = self._pools().get(backend.configured_backend.pool)
        # With `close_backups` the other nodes would move them back at once.
        return self._watch.prober.is_in_cooldown(backend) and not (
            pool and pool.settings.close_backups
        )

    async def _judge_rooms(
        self, backend: Backend, health: _PeerHealth, *, is_reached: bool, lacks_answer: bool
    ) -> None:
        """Decide until when the rooms of `backend` stay there."""
        now = trio.current_time()
        mesh = self._mesh
        changed_at = now - (time.monotonic() - backend.state_since)
        if is_reached:
            health.kept_until = health.stalled_at = math.inf
            return
        if now > health.at + KEPT_S_MAX:  # The last result may be about another fault.
            health.stalled_at = now if backend.healthy or lacks_answer else changed_at
        health.stalled_at = min(health.stalled_at, now)
        # A member that does not answer may still have clients of these rooms at the backend.
        is_blind = not await answer_of(self.call_roll)
        is_empty = not is_blind and (
            backend.is_cut_off or not self._is_in_use(backend.configured_backend)
        )
        if is_empty or await refuses(backend.address):
            health.kept_until = None
        elif is_blind and not mesh.is_quorate and mesh.count > 2:
            health.kept_until = math.inf  # The majority may well reach it.
        else:
            health.kept_until = max(health.stalled_at, changed_at) + STALL_S_MAX

    def misses_member(self) -> bool:
        """Return whether a member is out of contact, and may be serving behind a partition."""
        mesh = self._mesh
        lately = trio.current_time() - MISSED_S_MAX
        since = {member.name: member.since for member in mesh.members()}
        return bool(mesh.membership.ownership.other_side) or any(
            name not in mesh.ended and since.get(name, self._began_at) > lately
            for name in unreachable_nodes(mesh)
        )

    def call_roll(self, then: Callable[[bool], None]) -> None:
        """Call `then`, perhaps at once, with whether all members that may serve clients answer."""
        if trio.current_time() < self._roll_valid_until:
            then(self._is_complete)
        elif self._roll_waiting:
            self._roll_waiting.append(then)
        elif self._nursery is None or self.misses_member():
            then(False)
        elif asked := [name for name in self._to_ask(is_room=True) if name not in self._mesh.ended]:
            self._nursery.start_soon(self._call_roll, asked)
            self._roll_waiting.append(then)
        else:
            then(True)

    async def _call_roll(self, asked: list[NodeName]) -> None:
        self._is_complete = False
        with Contained(_PART):
            query = ReachQuery(query_number(), PoolName("@"), BackendName(""), "")
            self._is_complete = len(await self._collect(asked, query)) >= len(asked)
        valid_s = PRESENT_S_PER_MEMBER * len(asked) if self._is_complete else ABSENT_S
        self._roll_valid_until = trio.current_time() + valid_s
        waiting = self._roll_waiting
        self._roll_waiting = []
        call_each(_PART, waiting, self._is_complete)

    async def _passes(self, query: ReachQuery) -> bool:
        """Return whether a backend passes a probe and, unless it has rooms, has not just failed."""
        has_rooms = self._has_rooms(query.pool)
        backend = self._find(query.pool, query.backend, is_room=has_rooms)
        if backend is None or describe_address(backend.address) != query.address:
            return False
        if has_rooms or not self._watch.prober.has_failed_lately(backend):
            with trio.move_on_after(ANSWER_S_MAX):
                fault = await self._watch.probe_now(backend, self._pools()[query.pool])
                return fault in ("", ASKS_FOR_DRAIN)
        return False

    def _has_rooms(self, pool: PoolName) -> bool:
        return pool in self._pools() and self._pools()[pool].has_rooms

    async def _serves_rooms(self, query: ReachQuery) -> bool:
        """Return whether this node can use the backend of that name, by whichever address."""
        backend = self._find(query.pool, query.backend, is_room=True)
        if backend is None or self._watch.prober.is_in_cooldown(backend):
            return False
        with trio.move_on_after(ANSWER_S_MAX / 2):
            fault = await self._watch.probe_now(backend, self._pools()[query.pool])
            return fault in ("", ASKS_FOR_DRAIN)
        # A slow check is not a failed one. Answer by the last probe, and bring the next forward.
        self._watch.prober.report_failure(backend)
        return any(each.healthy and not each.reason for each in backend.endpoints or (backend,))

    def _receive_query(self, sender: NodeName, query: ReachQuery) -> None:
        if self._nursery is not None and len(self._nursery.child_tasks) < BACKENDS_MAX:
            self._nursery.start_soon(run_once, _PART, self._answer, sender, query)

    async def _answer(self, sender: NodeName, query: ReachQuery) -> None:
        passes = self._serves_rooms if self._has_rooms(query.pool) else self._passes
        self._mesh.best_effort.post(ANSWER, (query.number, await passes(query)), to=sender)

    def _receive_answer(self, sender: NodeName, answer: tuple[int, bool]) -> None:
        number, passes = answer
        self._answers.answers_to(number)[sender] = passes
        self._waiter.wake()


async def refuses(address: Address) -> bool:
    """Return whether the machine at `address` says that nothing listens there, as after a crash."""
    try:
        (await connect_tcp(address, timeout_s=ANSWER_S_MAX)).close()
    except UpstreamError as error:
        return error.outcome is Reason.CONNECT_REFUSED
    return False
