"""Has the last word on the backend that a claim proposes: by cluster-wide counts, or by hash.

A claim asks the cluster to pin a new session, and proposes a backend for it. Only the node's main
process has the session counts and sees the claims of all workers, so it replaces the proposed
backend with the least loaded one: for `least-sessions`, and for shared keys with
`least-connections`.

It cannot see the claims that other nodes have under way, so in a burst every node would choose the
same backend. Therefore claims are sent in waves: each wave takes a part of the waiting claims, and
the next one begins when the cluster has decided those. By then the pins of the other nodes' waves
have arrived. A single claim never waits.

While a member is unreachable, it may serve clients behind a partition, where it places keys by
their hash. Then this node does so too, whatever the pool's `balance` is.

A request without a key makes no claim. `publish_pin_counts` gives all processes the counts by which
they choose its backend.

A shared key (`Proposal.is_shared`) is a session key that many clients use, such as a document's.
"""

import math
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import field, replace
from functools import partial
from typing import Final

from meshlb.cluster.asking import unreachable_nodes
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.pins.interfaces import OnClaimed
from meshlb.core.affinity.pins.version_pins import pool_named_by
from meshlb.core.pins.pin import Choice, Pin, Proposal
from meshlb.core.upstream.balancing import least_loaded
from meshlb.errors import NoQuorumError
from meshlb.model import BackendName, PoolName, SessionKey
from meshlb.net import alarms
from meshlb.node.backends.peer_health import PeerHealthChecks
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.records import dataclass
from meshlb.store import LmdbPins
from meshlb.upstream.pool import Pool

WAVE_FRACTION: Final = 0.25
"""The fraction of the waiting claims that one wave takes.

Even if all nodes make the same choice, a backend's excess is at most this fraction of a burst. A
claim waits four waves on average.
"""

WAITING_MAX: Final = 4_096
"""The most claims of a pool that wait for a wave; further ones keep their proposed backend."""

COUNT_PINS_EVERY_S: Final = 0.25
"""How often the backends of a pool with `least-sessions` are told how many pins they have."""

FIND_POOLS_EVERY_S: Final = 1.0
"""How often a node without such a pool checks whether a reload has added one."""


@dataclass(slots=True)
class _Burst:
    """The claims of one pool that are not decided yet."""

    waiting: deque[tuple[Proposal, OnClaimed]] = field(default_factory=deque)
    in_flight: int = 0
    """The number of claims of the current wave that have no answer yet."""


def _count_sessions(pool: Pool, store: LmdbPins) -> Counter[BackendName]:
    """Return the number of pins of each backend of `pool`."""
    sessions = Counter[BackendName]()
    # The pools of a `group` share their sessions.
    for pool_name in pool.group or (pool.name,):
        sessions.update({name: store.count_at((pool_name, name)) for name in pool.backends})
    return sessions


async def publish_pin_counts(plane: DataPlane, store: LmdbPins) -> None:
    """Keep `Backend.pin_count` up to date in the pools that balance by it, until cancelled."""

    def count_pins() -> float:
        pools = [pool for pool in plane.pools.values() if pool.counts_pins]
        for pool in pools:
            for name, count in _count_sessions(pool, store).items():
                pool.backends[name].set_pin_count(count)
        return COUNT_PINS_EVERY_S if pools else FIND_POOLS_EVERY_S

    await alarms.repeat(count_pins)


class SessionBalancer:
    """Chooses the backend of each claim whose choice is free, and passes the claim to `send`."""

    def __init__(
        self,
        mesh: Mesh,
        plane: DataPlane,
        store: LmdbPins,
        peer_health: PeerHealthChecks,
        send: Callable[[Proposal, OnClaimed], None],
    ) -> None:
        self._send_to_cluster = send
        self._mesh = mesh
        self._plane = plane
        self._store = store
        self._peer_health = peer_health
        self._bursts: dict[PoolName, _Burst] = {}
        self._misses_members = False
        """Whether a member is out of contact; this spares most claims `may_be_partitioned`."""
        mesh.watch_view(self._on_view_changed)

    def _on_view_changed(self) -> None:
        mesh = self._mesh
        self._misses_members = bool(mesh.membership.ownership.other_side or unreachable_nodes(mesh))

    def claim(self, proposal: Proposal, on_done: OnClaimed) -> None:
        """Claim a pin; choose the least loaded backend if the pool balances that way."""
        if self._misses_members and self._must_hash(proposal):
            proposal = replace(self.with_hashed_backend(proposal), choice=Choice.FIXED)
        takes_any_backend = proposal.choice is Choice.ANY and not proposal.by_hash
        pool = self._plane.pools.get(proposal.pool) if takes_any_backend else None
        if pool is not None and (
            pool.settings.balance == "least-sessions"
            or (proposal.is_shared and pool.chooser.balancer.follows_load)
        ):
            burst = self._bursts.setdefault(proposal.pool, _Burst())
            if len(burst.waiting) < WAITING_MAX:
                burst.waiting.append((proposal, on_done))
                self._send_waves(proposal.pool, burst)
            else:
                self._send_balanced(proposal, on_done)
        elif proposal.is_shared:
            self._send_balanced(proposal, on_done)
        else:
            self._send(proposal, on_done)

    def _must_hash(self, proposal: Proposal) -> bool:
        """Return whether the choice is free, and another side of a partition may make it too."""
        return (
            proposal.choice is Choice.ANY
            and not self._mesh.table.is_strict  # In strict mode, only one side makes pins.
            and self._peer_health.may_be_partitioned()
        )

    def with_hashed_backend(self, proposal: Proposal) -> Proposal:
        """Return the proposal with its backend chosen by hash, so that isolated nodes agree.

        That has to be done before the claim is sent, not when it times out: a slow primary may
        still accept the backend that was proposed first.
        """
        if not proposal.by_hash:
            return replace(proposal, backend=self._plane.choose_by_hash(proposal))

        # This proposal chooses between the pools of a weighted split. For a new session, the pin
        # that records the choice belongs to the chosen pool. For a session that moves, it stays in
        # the old pool; see `meshlb.core.affinity.split`.
        is_new_session = pool_named_by(proposal.backend) == proposal.pool
        return replace(
            proposal,
            backend=proposal.by_hash,
            pool=pool_named_by(proposal.by_hash) if is_new_session else proposal.pool,
        )

    def _send_balanced(self, proposal: Proposal, on_done: OnClaimed) -> None:
        """Send a claim like `_send`, but hash in a minority only if another side may be serving."""
        if (
            proposal.choice is Choice.ANY
            and not proposal.by_hash
            and not (self._mesh.is_quorate or self._peer_health.may_be_partitioned())
        ):
            proposal = replace(proposal, choice=Choice.FIXED)
        self._send(proposal, on_done)

    def _send(self, proposal: Proposal, on_done: OnClaimed) -> None:
        """Send a claim to the cluster; hash its key if another node may pin it independently."""
        mesh = self._mesh
        if proposal.choice is Choice.FIXED_UNLESS_UNPINNED:
            known = self._store.get(proposal.key)
            if known is not None and known.is_tombstone:
                proposal = self.with_hashed_backend(proposal)
        elif proposal.choice is Choice.ANY and mesh.pins.claims.may_decide_alone(
            proposal.key, mesh.clock.now()
        ):
            proposal = self.with_hashed_backend(proposal)
        self._send_to_cluster(proposal, on_done)

    def _send_waves(self, pool: PoolName, burst: _Burst) -> None:
        """Send the next wave of `burst` unless one is under way; forget a burst that has ended."""
        mesh = self._mesh
        while burst.waiting and not burst.in_flight:
            wave_size = len(burst.waiting)
            # Without agreement each wave could take a second, so all claims then go in one wave.
            # Each waiting claim is (proposal, callback).
            first_key = burst.waiting[0][0].key
            may_lack_agreement = mesh.pins.claims.may_decide_alone(first_key, mesh.clock.now())
            if mesh.member_count > 1 and not may_lack_agreement:
                wave_size = math.ceil(wave_size * WAVE_FRACTION)
            wave = [burst.waiting.popleft() for _ in range(wave_size)]
            chosen = self._choose_backends(
                self._plane.pools.get(pool), [proposal for proposal, _ in wave]
            )

            # The extra 1 keeps claims that are answered at once from beginning the next wave
            # inside this loop.
            burst.in_flight = wave_size + 1
            for proposal, on_done in wave:
                balanced = replace(proposal, backend=chosen.get(proposal.key, proposal.backend))
                self._send_balanced(balanced, partial(self._on_claim_done, pool, burst, on_done))
            burst.in_flight -= 1
        if not burst.in_flight:
            del self._bursts[pool]

    def _on_claim_done(
        self, pool: PoolName, burst: _Burst, on_done: OnClaimed, outcome: Pin | NoQuorumError
    ) -> None:
        burst.in_flight -= 1
        self._send_waves(pool, burst)
        on_done(outcome)

    def _choose_backends(
        self, pool: Pool | None, wave: list[Proposal]
    ) -> dict[SessionKey, BackendName]:
        """Return a backend for each key of `wave` that still needs one."""
        chosen: dict[SessionKey, BackendName] = {}
        if pool is None:
            return chosen
        loads = self._loads(pool)
        now = self._mesh.clock.now()
        for proposal in wave:
            pin = self._mesh.table.look_up(proposal.key, now)
            # A proposal `rejects` the pin that it wants to move away from, and older ones.
            if proposal.key in chosen or (pin is not None and not proposal.rejects(pin)):
                continue  # The key has got a backend meanwhile.
            backend = least_loaded(
                pool.chooser.balancer.candidates_for(proposal), loads, proposal.key
            )
            if backend is not None:
                chosen[proposal.key] = backend.name
                loads[backend.name] += 1
        return chosen

    def _loads(self, pool: Pool) -> dict[BackendName, float]:
        """Return the load of each backend, in sessions."""
        sessions = _count_sessions(pool, self._store)
        if pool.settings.balance == "least-sessions":
            return dict(sessions)

        # For `least-connections`, convert connections to sessions by the average size of a room.
        # The other clients of a new room have yet to come, so each room counts as at least an
        # average one.
        connections = {name: backend.load for name, backend in pool.backends.items()}
        connections_per_session = max(1, sum(connections.values())) / max(1, sessions.total())
        return {
            name: max(sessions[name], count / connections_per_session)
            for name, count in connections.items()
        }
