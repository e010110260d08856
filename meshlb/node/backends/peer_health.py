"""Asks the other members before a session leaves a backend that this node cannot reach.

If one of them reaches the backend, the fault is at this node, and the session stays pinned: the
fault may pass, or this node's clients may fail over to another node. The check only delays the
claim of a new pin, and plays no part in how the cluster agrees on it.

A room is held back for longer: for as long as another member reaches its backend, and for
`STALL_S_MAX` at a backend that has stalled but keeps its connections. This module also makes roll
calls: queries that name no backend, and only find out whether all members answer.

The stick table calls `check_move` before it repins a session. That sends a `ReachQuery` to other
members, which probe the backend (`_answer_query`). `_update_health` turns their answers into a
`_PeerHealth`, which all sessions of that backend share for `RESULT_VALID_S`.

Spec: protocol/spec/addresses.md, A19; protocol/spec/pins.md, "Shared keys".
"""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import field
from typing import Final, NamedTuple

import trio

from meshlb.bounded import keep_newest
from meshlb.cluster.asking import Survey, Waiter, new_query_id, unreachable_nodes
from meshlb.cluster.mesh import Mesh
from meshlb.core.fitness.checks import Duty
from meshlb.errors import UpstreamError
from meshlb.model import Address, BackendName, BackendState, MemberState, NodeName, PoolName
from meshlb.net import own_time
from meshlb.net.callbacks import answer_of
from meshlb.net.containment import Contained, call_each, run_once
from meshlb.net.sockets.connecting import connect_unseen, describe_address
from meshlb.node.sensors.pools import is_shared_backend
from meshlb.outcomes import Reason
from meshlb.records import dataclass
from meshlb.upstream.backend import ASKS_FOR_DRAIN, Backend, is_endpoint
from meshlb.upstream.backend_watch import BackendWatch
from meshlb.upstream.pool import Pool
from meshlb.wire.topics import Topic

QUERIED_MEMBERS_MAX: Final = 3
"""How many members are asked about a backend; for rooms, all members are asked."""

ANSWER_S_MAX: Final = 0.5
"""How long sessions wait for the members' answers; then they move."""

RESULT_VALID_S: Final = 1.0
"""How long the result of a check is reused for further sessions of the backend."""

HOLD_S_MAX: Final = 60.0
"""How long sessions stay pinned to a backend that only other members reach.

Clients that still come to this node after that evidently cannot fail over, so they need a backend
that all nodes reach.
"""

HOLD_RESET_S: Final = 600.0
"""If no session has tried to leave a backend for this long, `HOLD_S_MAX` starts afresh."""

STALL_S_MAX: Final = 15.0
"""How long rooms stay at a backend that no member can use, but that keeps its connections.

That outlasts a stall of some seconds and the probes after it. The rooms of a machine that has lost
power have to wait just as long.
"""

MINORITY_STALL_S_MAX: Final = 600.0
"""The same limit in a minority, as the majority may well reach that backend."""

COMPLETE_ROLL_S_PER_MEMBER: Final = 0.02
"""How long a roll call that all members answered is valid, for each member that was asked.

So a node sends and answers at most 50 of these queries a second, in a cluster of any size.
"""

INCOMPLETE_ROLL_S: Final = 2.0
"""How long an incomplete roll call is valid; by then the silent member is usually suspected."""

_PART: Final = "checks before a session moves"
"""The name under which a bug in this module is reported."""

BACKENDS_MAX: Final = 1_024
"""How many backends are remembered, and how many are probed for other members at a time."""


class ReachQuery(NamedTuple):
    """A request to probe a backend, or one address of it, now."""

    number: int
    """The number of this query, which the answer repeats."""
    pool: PoolName
    backend: BackendName
    address: str


# With `in_lockdown`, a topic stays in use while the cluster replaces stolen secrets.
QUERY: Final = Topic("reach-question", ReachQuery, in_lockdown=True)
ANSWER: Final = Topic("reach-answer", tuple[int, bool], in_lockdown=True)
"""The number of a query, and whether the sender can use the backend."""


@dataclass(slots=True)
class _PeerHealth:
    """The result of asking the other members about one backend."""

    checked_at: float = -math.inf
    """When the members' answers were last evaluated."""
    hold_until: float | None = None
    """Until when sessions stay pinned; None if the backend is at fault, so that they may move."""
    stalled_since: float = -math.inf
    """For rooms: since when no member is known to reach the backend; infinite while one does."""
    callbacks: list[Callable[[bool], None]] = field(default_factory=list)
    """The callbacks that wait for `may_move`; not empty while a query is under way."""

    @property
    def may_move(self) -> bool:
        return self.hold_until is None or self.checked_at >= self.hold_until


class PeerHealthChecks:
    """This node's queries about backends, and its answers to those of others."""

    def __init__(
        self,
        mesh: Mesh,
        pools: Callable[[], Mapping[PoolName, Pool]],
        backend_watch: BackendWatch,
        *,
        is_in_use: Callable[[Backend], bool],
    ) -> None:
        self._mesh = mesh
        self._pools = pools
        self._backend_watch = backend_watch
        self._health: dict[tuple[PoolName, BackendName, bool], _PeerHealth] = {}
        """What the peers last found, by (pool, backend, whether it is for rooms)."""
        self._is_in_use = is_in_use
        """Returns whether any node has a request or a tunnel at a backend, as far as is known."""
        self._roll_callbacks: list[Callable[[bool], None]] = []
        """The callbacks that wait for the roll call that is under way."""
        self._is_roll_complete = False
        """Whether all members have answered the last roll call."""
        self._roll_valid_until = -math.inf
        self._answers = Survey[bool]()
        self._waiter = Waiter()
        self._nursery: trio.Nursery | None = None
        mesh.broadcasts.handle(QUERY, self._on_query)
        mesh.broadcasts.handle(ANSWER, self._on_answer)

    async def run(self) -> None:
        """Send and answer queries until cancelled."""
        # After a bug `run` is called again, and the queries of the failed run get no answers.
        self._health.clear()
        self._roll_callbacks.clear()
        async with trio.open_nursery() as self._nursery:
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def _backend_to_check(
        self, pool: PoolName, name: BackendName, *, is_room: bool
    ) -> Backend | None:
        """Return the backend or endpoint `name`; None if its sessions may move without a check.

        An endpoint is one address of a backend that is configured by host name.
        """
        backends = self._pools()[pool].backends if pool in self._pools() else {}
        found = backends.get(name)
        if is_endpoint(name):
            endpoints = (
                endpoint for backend in backends.values() for endpoint in backend.endpoints
            )
            # A pin names an endpoint by its `code`, a short form of its IP address.
            found = next((endpoint for endpoint in endpoints if endpoint.code == name), None)

        if found is not None and is_room:
            # In these two cases rooms leave on purpose, and not because of a fault.
            is_out_of_service = found.admin_state is BackendState.MAINTENANCE or found.is_retired
            # The pool option `close_backups` cuts off a healthy backup (forbids all connections to
            # it) once a regular backend is up again. A backend `is_falling` if it has failed, but
            # is not marked down yet.
            is_idle_backup = found.is_cut_off and found.healthy and not found.is_falling
            return None if is_out_of_service or is_idle_backup else found

        if (
            found is None
            or found.admin_state is not BackendState.UP
            # This node need not reach what others reach: a backend on localhost, for example, or
            # one in another zone.
            or not is_shared_backend(found.configured_backend)
        ):
            return None
        return found

    def check_move(
        self,
        pool: PoolName,
        name: BackendName,
        on_result: Callable[[bool], None],
        *,
        is_room: bool = False,
    ) -> None:
        """Find out whether sessions (or rooms) may leave a backend; call back, perhaps at once."""
        backend = self._backend_to_check(pool, name, is_room=is_room)
        health = self._health.get((pool, name, is_room)) or _PeerHealth()
        if backend is None or self._nursery is None:
            # While `run` is not running, nobody can be asked: sessions move, and rooms stay.
            on_result(backend is None or not is_room)
        elif trio.current_time() < health.checked_at + RESULT_VALID_S:
            on_result(health.may_move)
        elif health.callbacks:  # A query is under way.
            health.callbacks.append(on_result)
        elif (members := self._members_to_query(is_room=is_room)) or is_room:
            # Rooms are checked even if there is no member to ask: the backend may only be stalled.
            keep_newest(self._health, (pool, name, is_room), health, BACKENDS_MAX)
            query = ReachQuery(new_query_id(), pool, name, describe_address(backend.address))
            room_backend = backend if is_room else None
            self._nursery.start_soon(self._run_check, members, query, health, room_backend)
            health.callbacks.append(on_result)
        else:  # There is no member to ask.
            on_result(True)

    def _members_to_query(self, *, is_room: bool) -> list[NodeName]:
        """Return the members to query: at most `QUERIED_MEMBERS_MAX`, but for rooms no limit."""
        return [
            member.name
            for member in self._mesh.proxies()
            if member.name != self._mesh.name
            and member.state is MemberState.ALIVE
            # For an ordinary session, do not wait for a member that says it is too sick.
            and (is_room or Duty.AWAITED not in self._mesh.fitness.given_up(member.name))
        ][: None if is_room else QUERIED_MEMBERS_MAX]

    async def _collect_answers(self, members: list[NodeName], query: ReachQuery) -> list[bool]:
        """Send `query`, and return the answers once one is True, all are in, or the time is up."""
        with self._answers.collecting(query.number) as answers:
            for member in members:
                self._mesh.best_effort.post(QUERY, query, to=member)
            await self._waiter.until(
                lambda: any(answers.values()) or len(answers) >= len(members),
                timeout_s=ANSWER_S_MAX,
            )
        return list(answers.values())

    async def _run_check(
        self,
        members: list[NodeName],
        query: ReachQuery,
        health: _PeerHealth,
        room_backend: Backend | None,
    ) -> None:
        """Bring `health` up to date, and call its waiting callbacks.

        If a bug interrupts the check, ordinary sessions may move, and rooms stay.
        """
        with Contained(_PART) as containment:
            await self._update_health(members, query, health, room_backend)
        if containment.has_failed:
            health.hold_until = None if room_backend is None else math.inf

        health.checked_at = trio.current_time()
        callbacks = health.callbacks
        health.callbacks = []
        call_each(_PART, callbacks, health.may_move)

    async def _update_health(
        self,
        members: list[NodeName],
        query: ReachQuery,
        health: _PeerHealth,
        room_backend: Backend | None,
    ) -> None:
        """Ask the members, and decide from their answers until when sessions stay pinned.

        `room_backend` is the backend if the check is for rooms, and None for ordinary sessions.
        """
        answers = await self._collect_answers(members, query)
        # A peer's successful probe shows that the fault is at this node only if the probe fails
        # here. If it passes here too, probes do not show what is wrong with the backend.
        is_down_here = room_backend is not None and not (
            room_backend.healthy or self._cooldown_moves_rooms(room_backend)
        )
        only_peers_reach = any(answers) and (is_down_here or not await self._passes_probe(query))

        if room_backend is not None:
            await self._decide_room_hold(
                room_backend,
                health,
                is_reached=only_peers_reach,
                lacks_answer=len(answers) < len(members),
            )
        elif not only_peers_reach:
            health.hold_until = None
        elif health.hold_until is None or trio.current_time() > health.checked_at + HOLD_RESET_S:
            # Later checks do not extend this deadline, so the sessions move in the end.
            health.hold_until = trio.current_time() + HOLD_S_MAX

    def _cooldown_moves_rooms(self, backend: Backend) -> bool:
        """Return whether failed requests at this node alone may move the rooms of `backend`.

        The backend is in cooldown if it is down because of failed requests, which probes do not
        show.
        """
        pool = self._pools().get(backend.configured_backend.pool)
        # With `close_backups` the other nodes would move the rooms back at once.
        return self._backend_watch.prober.is_in_cooldown(backend) and not (
            pool and pool.settings.close_backups
        )

    async def _decide_room_hold(
        self, backend: Backend, health: _PeerHealth, *, is_reached: bool, lacks_answer: bool
    ) -> None:
        """Decide until when the rooms of `backend` stay there.

        Args:
            is_reached: whether another member reaches the backend, although this node does not.
            lacks_answer: whether a member that was asked has not answered.
        """
        now = trio.current_time()
        mesh = self._mesh
        # `state_since` is a time of `time.monotonic`, so convert it to trio's clock.
        state_changed_at = now - (time.monotonic() - backend.state_since)
        if is_reached:
            health.hold_until = health.stalled_since = math.inf
            return

        if now > health.checked_at + HOLD_S_MAX:  # The last result may be about another fault.
            health.stalled_since = now if backend.healthy or lacks_answer else state_changed_at
        health.stalled_since = min(health.stalled_since, now)

        # A member that does not answer may still have clients of these rooms at the backend.
        is_member_silent = not await answer_of(self.check_roll_call)
        has_no_clients = not is_member_silent and (
            backend.is_cut_off or not self._is_in_use(backend.configured_backend)
        )
        if has_no_clients or await refuses_connections(backend.address):
            health.hold_until = None  # No client would be left behind, so the rooms may move.
        elif is_member_silent and not mesh.is_quorate and mesh.member_count > 2:
            health.hold_until = max(health.stalled_since, state_changed_at) + MINORITY_STALL_S_MAX
        else:
            health.hold_until = max(health.stalled_since, state_changed_at) + STALL_S_MAX

    def may_be_partitioned(self) -> bool:
        """Return whether a member is out of contact, and may be serving behind a partition."""
        mesh = self._mesh
        # `other_side` are the members beyond a partial partition.
        return bool(mesh.membership.ownership.other_side) or any(
            name not in mesh.exited_members for name in unreachable_nodes(mesh)
        )

    def check_roll_call(self, on_result: Callable[[bool], None]) -> None:
        """Call back, perhaps at once, with whether all members that may serve clients answer."""
        if trio.current_time() < self._roll_valid_until:
            on_result(self._is_roll_complete)
        elif self._roll_callbacks:  # A roll call is under way.
            self._roll_callbacks.append(on_result)
        elif self._nursery is None or self.may_be_partitioned():
            on_result(False)
        elif members := [
            name
            for name in self._members_to_query(is_room=True)
            if name not in self._mesh.exited_members
        ]:
            self._nursery.start_soon(self._run_roll_call, members)
            self._roll_callbacks.append(on_result)
        else:  # There is no member to ask.
            on_result(True)

    async def _run_roll_call(self, members: list[NodeName]) -> None:
        self._is_roll_complete = False
        with Contained(_PART):
            # This query names no real backend, so each member answers at once, without a probe.
            query = ReachQuery(new_query_id(), PoolName("@"), BackendName(""), "")
            answers = await self._collect_answers(members, query)
            self._is_roll_complete = len(answers) >= len(members)

        valid_s = (
            COMPLETE_ROLL_S_PER_MEMBER * len(members)
            if self._is_roll_complete
            else INCOMPLETE_ROLL_S
        )
        self._roll_valid_until = trio.current_time() + valid_s
        callbacks = self._roll_callbacks
        self._roll_callbacks = []
        call_each(_PART, callbacks, self._is_roll_complete)

    async def _passes_probe(self, query: ReachQuery) -> bool:
        """Probe the backend of `query` now, and return whether it passes.

        Unless its pool has rooms, a backend that has failed a probe lately fails without a new one,
        and one that is too busy for probes passes.
        """
        has_rooms = self._has_rooms(query.pool)
        backend = self._backend_to_check(query.pool, query.backend, is_room=has_rooms)
        if backend is None or describe_address(backend.address) != query.address:
            return False
        if not self._sends_probes(query.pool):
            return False
        if not has_rooms and self._backend_watch.prober.is_busy(backend):
            return True
        if has_rooms or not self._backend_watch.prober.has_failed_lately(backend):
            with trio.move_on_after(ANSWER_S_MAX):
                fault = await self._backend_watch.probe_now(backend, self._pools()[query.pool])
                return fault in ("", ASKS_FOR_DRAIN)  # A backend that asks to be drained is alive.
        return False

    def _sends_probes(self, pool: PoolName) -> bool:
        """Return whether `pool` has health checks; without them, this node vouches for nothing."""
        return self._pools()[pool].settings.health.sends_probes

    def _has_rooms(self, pool: PoolName) -> bool:
        return pool in self._pools() and self._pools()[pool].has_rooms

    async def _can_serve_rooms(self, query: ReachQuery) -> bool:
        """Return whether this node can use the backend of that name, by whichever address."""
        backend = self._backend_to_check(query.pool, query.backend, is_room=True)
        if backend is None or self._backend_watch.prober.is_in_cooldown(backend):
            return False
        if not self._sends_probes(query.pool):
            return False
        with trio.move_on_after(ANSWER_S_MAX / 2):
            fault = await self._backend_watch.probe_now(backend, self._pools()[query.pool])
            return fault in ("", ASKS_FOR_DRAIN)
        # The probe has timed out, but a slow probe is not a failed one. Answer with the result of
        # the last regular probe, and bring the next one forward.
        self._backend_watch.prober.report_failure(backend)
        return any(
            endpoint.healthy and not endpoint.reason for endpoint in backend.endpoints or (backend,)
        )

    def _on_query(self, sender: NodeName, query: ReachQuery) -> None:
        if self._nursery is not None and len(self._nursery.child_tasks) < BACKENDS_MAX:
            self._nursery.start_soon(run_once, _PART, self._answer_query, sender, query)

    async def _answer_query(self, sender: NodeName, query: ReachQuery) -> None:
        """Probe the backend for the member `sender`, and send it the result."""
        can_use_backend = (
            self._can_serve_rooms if self._has_rooms(query.pool) else self._passes_probe
        )
        self._mesh.best_effort.post(ANSWER, (query.number, await can_use_backend(query)), to=sender)

    def _on_answer(self, sender: NodeName, answer: tuple[int, bool]) -> None:
        number, passes = answer
        self._answers.answers_to(number)[sender] = passes
        self._waiter.wake()


async def refuses_connections(address: Address) -> bool:
    """Return whether the machine at `address` says that nothing listens there, as after a crash."""
    try:
        with own_time.move_on_after(ANSWER_S_MAX):
            if (sock := await connect_unseen(address)) is not None:
                sock.close()
    except UpstreamError as error:
        return error.outcome is Reason.CONNECT_REFUSED
    return False
