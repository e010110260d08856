"""The proxy of a simulated process: the real choosers, inquiries and tunnels, without sockets.

Owns the order of the steps that `meshlb.proxy.exchange` takes for a request. All decisions on keys
and lifetimes are those of the product.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from random import Random
from typing import Any

from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.cookies.cookie import CookieSealer
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.upstream.balancing import policy_named
from meshlb.counters import ProxyCounters
from meshlb.model import BackendName, PoolName, SessionKey
from meshlb.tunnel.registry import Tunnels
from meshlb.tunnel.tunnel import Tunnel, TunnelEnd
from meshlb.upstream.session_learner import SessionLearner
from tests.fakes.collaborators import ignore
from tests.sim.days.applications import COOKIE_NAME
from tests.sim.mesh.process import Process
from tests.unit.core.affinity.chooser import SECRET, Backend

BACKENDS = tuple(map(BackendName, ("s1", "s2", "s3")))
CLAIM_S_MAX = 5.0


class PooledBackend(Backend):
    """A backend as tunnels need it."""

    pool = PoolName("")
    __hash__ = object.__hash__  # type: ignore[assignment]  # the dataclass has removed it


class Pool:
    """A pool with one rule, at one process."""

    def __init__(self, name: PoolName, rule: KeyRule, process: Process, rng: Random) -> None:
        self._process = process
        self.backends = {backend: PooledBackend(backend) for backend in BACKENDS}
        for backend in self.backends.values():
            backend.pool = name
        self.chooser: BackendChooser[Any] = BackendChooser(
            name,
            rules=[rule],
            backends=self.backends,
            policy=policy_named("round-robin"),
            table=process.table,
            sealer=CookieSealer([SECRET], pool=name, name=COOKIE_NAME),
            key_secret=SECRET,
            random_bytes=rng.randbytes,
        )
        unused: Any = None
        table: Any = self  # The learner only awaits `claim`.
        self._learner = SessionLearner(
            name,
            chooser=self.chooser,
            meter=unused,
            table=table,
            table_now=process.table_now,
            reactor=unused,
        )

    def route(self, request: RequestHead | None, client: bytes, *, avoid: str) -> Decision[Any]:
        """Decide on a request. A new session never gets the backend `avoid`, so that it shows."""
        for backend in self.backends.values():
            backend.accepts_new = backend.name != avoid
        self.chooser.balancer.backends_changed()
        now = self._process.table_now
        asked: list[SessionKey] = []
        while request is not None and (inquiry := self.chooser.inquiry(request, now(), asked)):
            asked.append(inquiry.key)
            with suppress(StopIteration):  # `claim` never suspends, so one step runs all of it.
                self._learner.inquire(inquiry).send(None)
        decision = self.chooser.route(request, client, now())
        if decision.proposal is not None:
            pin = self._agree(decision.proposal)
            self.chooser.apply_pin(decision, pin, now())
        return decision

    def learn(self, backend: Backend, lines: bytes, body_ids: Mapping[str, bytes]) -> None:
        """Pin the id that a response of `backend` issues."""
        now = self._process.table_now()
        proposals = self.chooser.issued_keys.propose_pins(lines, backend, now, body_ids)
        for proposal in proposals:
            self._agree(proposal)

    async def claim(self, proposal: Proposal) -> Pin:
        return self._agree(proposal)

    def _agree(self, proposal: Proposal) -> Pin:
        """Let the world run until the cluster has answered a claim."""
        process = self._process
        answers: list[Any] = []
        method = self.chooser.method_for(proposal)
        process.act(lambda: process.table.claim_soon(proposal, answers.append, method))
        is_answered = process.world.pass_time(CLAIM_S_MAX, lambda: bool(answers))
        assert is_answered, "a claim was not answered"
        assert isinstance(answers[0], Pin)
        return answers[0]


class SilentEnd(TunnelEnd):
    """An end of a tunnel without a socket, on which nothing arrives."""

    may_hibernate = True
    is_broken = False

    def __init__(self, now: float) -> None:
        self.progress_at = now
        self.moved_bytes = 0

    def hibernate(self) -> int:
        return -1


class Timers:
    """The part of the reactor that tunnels use.

    Attributes:
        due_at: the table time of the next check of each open tunnel.
    """

    def __init__(self, table_now: Callable[[], float]) -> None:
        self._table_now = table_now
        self.due_at: dict[Tunnel, float] = {}

    @property
    def now(self) -> float:
        return self._table_now()

    def schedule(self, tunnel: Tunnel, at: float) -> None:
        self.due_at[tunnel] = at

    def run_due(self) -> float:
        """Run the checks that are due, and return the seconds until the next one."""
        now = self.now
        for tunnel, due_at in self.due_at.items():
            if due_at <= now:
                self.due_at[tunnel] = tunnel.check_deadline(now) or math.inf
        return min(self.due_at.values(), default=math.inf) - now


class Proxy:
    """The pools and the tunnels of one process."""

    def __init__(self, process: Process, rng: Random) -> None:
        self.process = process
        self._rng = rng
        self._pools: dict[PoolName, Pool] = {}
        self.timers = Timers(process.table_now)
        reactor: Any = self.timers
        self._tunnels = Tunnels(reactor, ProxyCounters(), process.table, process.table_now, ignore)

    def pool(self, name: PoolName, rule: KeyRule) -> Pool:
        if name not in self._pools:
            self._pools[name] = Pool(name, rule, self.process, self._rng)
        return self._pools[name]

    def open_tunnel(self, decision: Decision[Any]) -> Tunnel:
        """Open a tunnel that is never idle for too long, as `Tunnels.start` does with sockets."""
        rule = decision.rule
        assert rule is not None
        listener: Any = None
        params = self._tunnels.params_of(
            decision.backend, rule.ttl_s, math.inf, False, listener, "", rule.label
        )
        down, up = (SilentEnd(self.timers.now) for _ in range(2))
        return self._tunnels._register(params, decision.key, down, up, None)

    def cut_tunnel(self, tunnel: Tunnel) -> None:
        """End a tunnel without any last step, as the death of its node does."""
        del self.timers.due_at[tunnel]
