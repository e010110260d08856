"""Runs one history at simulated nodes, and compares each answer with the model."""

import heapq
import math
import traceback
from collections.abc import Generator
from dataclasses import dataclass, field, replace
from itertools import groupby
from operator import attrgetter
from typing import Any

from meshlb.core.affinity.decision import Decision
from meshlb.model import NodeName, PoolName, SessionKey
from tests.sim.days.applications import APPLICATIONS
from tests.sim.days.cluster import Cluster
from tests.sim.days.model import UNKNOWN, UNPINNED, Binding, Bindings, Model
from tests.sim.days.plan import DAY_S, Change, Client, Plan, Visit
from tests.sim.days.proxy import Proxy

REQUEST_S_MAX = 1.0
"""A client that comes less than this before the end of its ttl may be served too late."""

Actor = Generator[float]
"""A client or the operator; it yields the time until which it waits."""


class Violation(Exception):  # noqa: N818 - what is found, not an error
    """The promise is broken."""


@dataclass
class Result:
    """What a history showed."""

    plan: Plan
    violation: str = ""
    answers: int = 0
    """How many answers had to name the backend of an earlier one."""
    answers_in_partitions: int = 0
    rivals: int = 0
    """How many sessions have got a second backend, on the other side of a partition."""
    lasted_s: float = 0.0
    lines: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return (
            f"seed {self.plan.seed}: {len(self.plan.hosts)} hosts,"
            f" {self.lasted_s / DAY_S:.1f} days, {len(self.plan.changes)} changes,"
            f" {self.answers} answers checked, {self.answers_in_partitions} of them in partitions,"
            f" {self.rivals} sessions with two backends"
        )

    def evidence(self) -> str:
        """Return all that happened."""
        return "\n".join(self.lines)


@dataclass
class Session:
    """What a client holds."""

    number: int
    id: str = ""
    cookie: bytes = b""
    key: SessionKey | None = None
    binding: Binding = UNKNOWN
    """What the last answer has shown."""
    began_at: float = 0.0
    requested_at: float = -math.inf
    has_rival: bool = False
    """Whether it has got another backend on each side of a partition."""


class Trial:
    """A run of one plan."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._cluster = Cluster(plan)
        self._model = Model(plan.hosts)
        self._result = Result(plan)
        self._snapshots: dict[NodeName, Bindings] = {}
        self._session_count = 0
        self._in_tunnels: dict[int, tuple[Session, Proxy]] = {}
        self._unpinned: list[Session] = []
        self._sides: dict[NodeName, frozenset[NodeName]] = {}
        """For each running member, those that are sure to hear of what it does."""
        self._settled_at = 0.0
        """When the members finished adapting to the latest change; infinity until they have."""

    def run(self) -> Result:
        """Carry the plan out."""
        try:
            self._cluster.found()
            self._meet()
            self._run_actors([self._operate(), *map(self._visit_all, self._plan.clients)])
        except Violation as violation:
            self._result.violation = str(violation)
        except Exception:  # A node that raises is a finding as well.
            self._result.violation = traceback.format_exc()
        self._result.lasted_s = self._cluster.now
        return self._result

    def _run_actors(self, actors: list[Actor]) -> None:
        waiting = [(0.0, number) for number in range(len(actors))]
        while waiting:
            at, number = heapq.heappop(waiting)
            self._cluster.skip_to(at)
            self._note_open_tunnels()
            if (until := next(actors[number], None)) is not None:
                heapq.heappush(waiting, (until, number))

    def _note(self, text: str) -> None:
        self._result.lines.append(f"{self._cluster.now:11.2f} {text}")

    def _note_use(self, session: Session, host: NodeName) -> None:
        session.binding = replace(session.binding, used_at=self._cluster.now)
        self._model.tell(session.number, session.binding, self._sides[host])

    def _note_open_tunnels(self) -> None:
        """Note that an open tunnel is a use at every moment."""
        for session, proxy in self._in_tunnels.values():
            if proxy.process.is_running:
                host = proxy.process.name
                # The tunnel renews whichever pin its key has now.
                session.binding = self._model.binding(session.number, host)
                self._note_use(session, host)

    # Members -----------------------------------------------------------------------------

    def _operate(self) -> Actor:
        for at, simultaneous in groupby(self._plan.changes, attrgetter("at")):
            yield at
            changes = list(simultaneous)
            for change in changes:
                self._change(change)
            if all(change.kind in ("cut", "mend") for change in changes):
                yield from self._settle_among_clients()
            else:
                self._cluster.settle()
            self._meet()
            self._check_unpinned()

    def _settle_among_clients(self) -> Actor:
        """Let clients come while the members notice that a partition has begun or ended."""
        self._settled_at = math.inf
        for host, side in self._sides.items():
            self._sides[host] = side & self._cluster.side_of(host)
        for _ in self._cluster.settling():
            yield self._cluster.now

    def _meet(self) -> None:
        self._settled_at = self._cluster.now
        self._sides = {host: self._cluster.side_of(host) for host in self._cluster.proxies}
        sides = set(self._sides.values())
        for side in sides:
            self._model.meet(side, self._cluster.now)
        if sum(any(map(self._is_in_majority, side)) for side in sides) > 1:
            raise Violation("both sides of a partition are the majority")

    def _is_in_majority(self, host: NodeName) -> bool:
        return self._cluster.proxies[host].process.membership.ownership.quorate

    def _change(self, change: Change) -> None:
        # A plan that was cut down may start a member that runs, or stop one that does not.
        is_of_network = change.kind in ("cut", "mend")
        if not is_of_network and (change.kind == "start") == (change.host in self._cluster.proxies):
            return
        self._note(str(change).partition(" s ")[2])
        disks = self._model.disks
        if change.kind == "snapshot":
            self._snapshots[change.host] = dict(disks[change.host])
        elif change.disk == "old":
            disks[change.host] = dict(self._snapshots.get(change.host, disks[change.host]))
        elif change.disk == "empty":
            disks[change.host] = {}
        self._cluster.change(change)

    def _check_unpinned(self) -> None:
        for session in self._unpinned:
            assert session.key is not None
            for host, proxy in self._cluster.proxies.items():
                pin = proxy.process.table.look_up(session.key, proxy.process.table_now())
                if pin is not None and self._model.binding(session.number, host) == UNPINNED:
                    raise Violation(f"an unpinned key has returned: {session.number} at {host}")

    # Clients -----------------------------------------------------------------------------

    def _visit_all(self, client: Client) -> Actor:
        yield client.first_at
        session = None
        for visit in client.visits:
            if session is None or self._cluster.now > session.binding.used_at + client.ttl_s:
                self._session_count += 1
                session = Session(self._session_count, began_at=self._cluster.now)
            if (proxy := self._proxy_for(client, session, visit)) is not None:
                decision = self._request(client, session, proxy, is_tunnel=bool(visit.tunnel_s))
                if visit.tunnel_s:
                    yield from self._keep_tunnel(session, proxy, decision, visit.tunnel_s)
            yield self._cluster.now + visit.pause_s
        if client.is_unpinned and session is not None:
            self._unpin(session)

    def _proxy_for(self, client: Client, session: Session, visit: Visit) -> Proxy | None:
        """Return the node that the client visits; None if nothing is promised of any that runs."""
        running = sorted(self._cluster.proxies)
        if not running:
            return None
        host = running[visit.node % len(running)]
        known = self._known_at(host, client, session)
        if known is UNKNOWN:
            is_promised = not session.id or self._may_get_rival(client, session)
        else:
            is_in_time = self._cluster.now - known.used_at <= client.ttl_s - REQUEST_S_MAX
            # While a partition heals, the majority's pin may replace another one at any moment.
            is_contested = session.has_rival and self._settled_at == math.inf
            is_promised = is_in_time and not is_contested
        if not is_promised or session.number in self._model.undecided:
            return None
        return self._cluster.proxies[host]

    def _known_at(self, host: NodeName, client: Client, session: Session) -> Binding:
        """Return what `host` knows of a session once it has the client's request."""
        known = self._model.binding(session.number, host)
        if APPLICATIONS[client.application].keeps_cookies and session.requested_at > known.used_at:
            # A cookie shows the last request, but not for how long a tunnel has lasted.
            return replace(session.binding, used_at=session.requested_at)
        return known

    def _may_get_rival(self, client: Client, session: Session) -> bool:
        """Return whether the session is so new that only a partition has kept it from a member."""
        issues_ids = APPLICATIONS[client.application].issues_ids
        return session.began_at > self._settled_at and not issues_ids

    def _bind(self, client: Client, session: Session, backend: str, host: NodeName) -> None:
        """Note that `host` has chosen a backend for a session that it did not know."""
        now = self._cluster.now
        session.binding = Binding(backend, now, client.ttl_s, (self._is_in_majority(host), -now))
        self._note_use(session, host)

    def _request(
        self, client: Client, session: Session, proxy: Proxy, *, is_tunnel: bool
    ) -> Decision[Any]:
        """Send a request and check its backend; before that, get an id if the backend issues it."""
        application = APPLICATIONS[client.application]
        rule = application.rule(client.ttl_s)
        pool = proxy.pool(PoolName(f"pool-{client.number}"), rule)
        address = application.client(rule, session.number)
        host = proxy.process.name
        if not session.id:
            session.id = f"session-{session.number}"
            if application.issues_ids:
                first = application.request("", b"", is_tunnel=False)
                backend = pool.route(first, address, avoid="").backend
                self._bind(client, session, backend.name, host)
                pool.learn(backend, *application.response(rule, session.id))

        known = self._known_at(host, client, session)
        idle_s = self._cluster.now - known.used_at
        request = application.request(session.id, session.cookie, is_tunnel=is_tunnel)
        if known is not UNKNOWN:
            session.binding = known
            self._note_use(session, host)
        decision = pool.route(request, address, avoid=session.binding.backend)
        found = decision.backend.name if decision.backend else "no backend"
        kind = "tunnel" if is_tunnel else "request"
        self._note(f"{kind} of session {session.number} at {host} goes to {found}")
        if known is UNKNOWN:
            session.has_rival = session.binding is not UNKNOWN
            self._result.rivals += session.has_rival
            self._bind(client, session, found, host)
        elif found == known.backend:
            self._result.answers += 1
            self._result.answers_in_partitions += bool(self._cluster.cut_off)
        else:
            raise Violation(
                f"a session has lost its backend: {client.application} with a ttl of"
                f" {client.ttl_s:.0f} s, {idle_s:.0f} s after its last use, at {host}"
            )
        session.key = decision.key
        session.requested_at = session.binding.used_at
        if application.keeps_cookies and decision.cookie:
            session.cookie = decision.cookie
        self._cluster.deliver()
        return decision

    def _keep_tunnel(
        self, session: Session, proxy: Proxy, decision: Decision[Any], for_s: float
    ) -> Actor:
        tunnel = proxy.open_tunnel(decision)
        self._in_tunnels[session.number] = session, proxy
        yield self._cluster.now + for_s
        del self._in_tunnels[session.number]
        proxy.cut_tunnel(tunnel)
        self._note(f"tunnel of session {session.number} has ended")

    def _unpin(self, session: Session) -> None:
        proxy = next(iter(self._cluster.proxies.values()), None)
        if proxy is not None and session.key is not None and proxy.process.table.unpin(session.key):
            self._note(f"session {session.number} is unpinned")
            self._model.tell(session.number, UNPINNED, self._sides[proxy.process.name])
            self._unpinned.append(session)
            self._cluster.deliver()


def run_plan(plan: Plan) -> Result:
    """Carry out a plan."""
    return Trial(plan).run()
