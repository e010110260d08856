"""Clients and operators: they ask nodes for keys, through the real chooser, and note the answers.

Owns: what a node's proxy does for a request up to the choice of a backend, how backends fail and
when nodes notice, and the requests that wait. Must not know: what must hold of the answers.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from random import Random
from types import SimpleNamespace
from typing import Any, Protocol

from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.balancer import Placement
from meshlb.core.affinity.cookies.cookie import CookieSealer
from meshlb.core.affinity.decision import Decision, propose_pin
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.pins.intents import CLAIMING
from meshlb.core.pins.pin import FETCH_BACKEND, Choice, Pin, Proposal
from meshlb.core.protocols.http.request import RequestParser
from meshlb.model import (
    BackendName,
    BackendState,
    NodeName,
    PoolName,
    SessionKey,
    StickyBy,
)
from meshlb.wire.messages import BackendOverride
from tests.sim.mesh.mesh import SimMesh
from tests.sim.mesh.plan import BACKENDS, Fault, Plan, Step
from tests.sim.mesh.process import Process

POOL = PoolName("app")
SECRET = b"s" * 32
COOKIE = "MESHLB"
ATTEMPTS_MAX = 4
NOTICE_S_MAX = 1.5
"""How long a node's health checks need to notice a backend that fails or recovers."""


class Notes(Protocol):
    """Who hears of the answers."""

    def asked(self, process: Process, key: SessionKey) -> int: ...
    def answered(self, ticket: int, pin: Pin) -> None: ...
    def followed(self, process: Process, key: SessionKey, pin: Pin) -> None: ...
    def unpinned(self, process: Process, key: SessionKey) -> None: ...


@dataclass
class SimBackend:
    """A backend as one node sees it."""

    name: BackendName
    is_up: bool = True
    override: BackendState = BackendState.UP
    weight: int = 1
    connections: int = 0
    precedence: tuple[int, bool] = (0, False)
    is_sticky: bool = True
    has_many_endpoints: bool = False
    warmth: float = 1.0

    @property
    def accepts_new(self) -> bool:
        return self.is_up and self.override is BackendState.UP

    @property
    def accepts_pinned(self) -> bool:
        return self.is_up and self.override is not BackendState.MAINTENANCE


class AnyOf:
    """A policy under which nodes seldom propose the same: the worst case for agreement."""

    follows_load = False
    hashes_key = False

    def __init__(self, rng: Random) -> None:
        self._rng = rng

    def choose[T](self, candidates: Sequence[T], key: bytes) -> T | None:
        return self._rng.choice(candidates)

    def put_back(self, chosen: object) -> None:
        """Do nothing: there are no turns."""


class Proxy:
    """What one process knows of its backends, and its chooser."""

    def __init__(self, process: Process, rng: Random, down: set[str], plan: Plan) -> None:
        self.process = process
        self._is_direct = plan.is_direct
        ttl_s = plan.ttl_s
        self.backends = {
            BackendName(b): SimBackend(BackendName(b), b not in down) for b in BACKENDS
        }
        for override in process.overrides.all():
            self._override(override)
        process.on_override = self._override
        self.by_address, self.by_cookie, self.by_id = (
            BackendChooser(
                POOL,
                rules=[rule],
                backends=self.backends,
                policy=AnyOf(rng),
                table=process.table,
                sealer=CookieSealer([SECRET], pool=POOL, name=COOKIE),
                key_secret=SECRET,
                random_bytes=rng.randbytes,
                hashes_keys=plan.is_direct,
            )
            for rule in (
                KeyRule(StickyBy.SOURCE_IP, "", ttl_s),
                KeyRule(StickyBy.COOKIE, COOKIE, ttl_s),
                KeyRule(StickyBy.APP_COOKIE, "id", ttl_s),
            )
        )

    def claim(self, proposal: Proposal, answered: Callable[[Pin], None]) -> None:
        """Claim a pin, with the backend that `SessionBalancer` would propose."""
        process = self.process
        if proposal.choice is Choice.ANY and process.pins.claims.may_decide_alone(
            proposal.key, process.table_now()
        ):
            proposal = replace(proposal, backend=self.by_address.balancer.choose_by_hash(proposal))
        method = self.by_address.method_for(proposal) if self._is_direct else CLAIMING
        process.claim(proposal, answered, method)

    def _override(self, override: BackendOverride) -> None:
        self.backends[override.backend].override = override.state


class Clients:
    """All clients of one run."""

    def __init__(self, plan: Plan, mesh: SimMesh, notes: Notes) -> None:
        self._plan = plan
        self._mesh = mesh
        self._world = mesh.world
        self._rng = mesh.world.chance("clients")
        self._notes = notes
        self._down: set[str] = set()
        self._proxies: dict[NodeName, Proxy] = {}
        self._cookies: dict[int, bytes] = {}
        mesh.on_started = self._started

    def _started(self, process: Process) -> None:
        rng = Random(self._rng.getrandbits(64))
        self._proxies[process.name] = Proxy(process, rng, self._down, self._plan)

    # What happens ------------------------------------------------------------------------

    def do(self, step: Step) -> None:
        """A client or an operator asks something of a node, if it is there."""
        host = self._mesh.hosts.get(step.host)
        process = host.running if host is not None else None
        if process is None:
            return
        self._world.note(step.host, step.kind, step.key)
        proxy = self._proxies[step.host]
        match step.kind:
            case "request":
                process.act(lambda: self._request(proxy, step.key))
            case "cookie":
                process.act(lambda: self._cookie(proxy, step.key))
            case "login" | "issue":
                process.act(lambda: self._issue(proxy, step))
            case "return":
                process.act(lambda: self._return(proxy, step))
            case "favour":
                process.act(lambda: self._favour(proxy, step.key))
            case "unpin":
                process.act(lambda: self._unpin(proxy, step.key))

    def apply(self, fault: Fault) -> None:
        """A backend fails, or an operator speaks."""
        if fault.kind == "backend":
            self._down.add(fault.backend)
            self._noticed(fault.backend)
            self._world.after(fault.for_s, self._recover, fault.backend)
        elif fault.kind == "reload" and fault.host in self._proxies:
            self._proxies[fault.host].backends[BackendName(fault.backend)].weight = fault.count
        elif fault.kind == "override" and self._mesh.hosts[fault.host].running is not None:
            proxy = self._proxies[fault.host]
            name, state = BackendName(fault.backend), BackendState(fault.state)
            proxy.process.act(lambda: self._say(proxy, name, state))

    def _say(self, proxy: Proxy, backend: BackendName, state: BackendState) -> None:
        process = proxy.process
        wall_ms = int(process.table_now() * 1000)
        [override] = process.overrides.make(POOL, [backend], state, wall_ms=wall_ms)
        spoken = self._mesh.overrides.get(backend)
        if spoken is None or (spoken.stamp_ms, spoken.by) < (override.stamp_ms, override.by):
            self._mesh.overrides[backend] = override
        proxy.process.on_override(override)
        process.dispatcher.send_to_all(override)

    def recover_all(self) -> None:
        """Every backend is well again."""
        for name in sorted(self._down):
            self._recover(name)

    def _recover(self, name: str) -> None:
        self._down.discard(name)
        self._noticed(name)

    def _noticed(self, name: str) -> None:
        for proxy in self._proxies.values():
            at = self._world.now + self._rng.random() * NOTICE_S_MAX
            self._world.at(at, self._check_health, proxy, name)

    def _check_health(self, proxy: Proxy, name: str) -> None:
        proxy.backends[BackendName(name)].is_up = name not in self._down

    # Requests ----------------------------------------------------------------------------

    def key_of(self, number: int) -> SessionKey:
        """The session key of a client that is known by its address."""
        proxy = next(iter(self._proxies.values()))
        rule = KeyRule(StickyBy.SOURCE_IP, "", self._plan.ttl_s)
        return proxy.by_address.hasher.hash(rule, _address(number))

    def _request(self, proxy: Proxy, number: int) -> None:
        now = proxy.process.table_now()
        decision = proxy.by_address.route(None, _address(number), now)
        self._obtain(proxy, proxy.by_address, decision, set(), lambda: None)

    def _favour(self, proxy: Proxy, number: int) -> None:
        """A key is claimed with another backend than that of its hash, as for an old proxy."""
        favoured = Placement(favoured=self._rng.choice(list(proxy.backends.values())))
        now = proxy.process.table_now()
        decision = proxy.by_address.route(None, _address(number), now, favoured)
        self._obtain(proxy, proxy.by_address, decision, set(), lambda: None)

    def _issue(self, proxy: Proxy, step: Step) -> None:
        """A backend issues a cookie, or a key of the hashed kind; its client soon comes back."""
        chooser = proxy.by_id if step.kind == "login" else proxy.by_address
        (rule,) = chooser.routing_rules
        key = chooser.hasher.hash(rule, _address(step.key))
        backend = BackendName(self._rng.choice(BACKENDS))
        proposal = propose_pin(POOL, rule, key, backend, is_issued=True)

        def come_back(host: NodeName) -> None:
            if (process := self._mesh.hosts[host].running) is not None:
                there = self._proxies[host]
                process.act(lambda: self._return(there, step))

        def responded(pin: Pin) -> None:
            if any(other.kind == "return" and other.key == step.key for other in self._plan.steps):
                return
            for host in self._rng.sample(self._plan.hosts, 2):
                delay_s = self._rng.random() * self._rng.choice((0.0, 0.002, 0.3, 4.0))
                if host != self._plan.witness:
                    self._world.after(delay_s, come_back, host)

        self._ask(proxy, Decision(None, rule, key, proposal=proposal), responded)

    def _return(self, proxy: Proxy, step: Step) -> None:
        chooser = proxy.by_address if step.kind == "issue" else proxy.by_id
        value = _address(step.key)
        head = RequestParser().parse(b"GET / HTTP/1.1\r\nHost: a\r\nCookie: id=%b\r\n\r\n" % value)
        decision = chooser.route(head, value, proxy.process.table_now())
        self._obtain(proxy, chooser, decision, set(), lambda: None)

    def _cookie(self, proxy: Proxy, number: int) -> None:
        kept = self._cookies.get(number)
        cookies = [] if kept is None else [kept]
        head: Any = SimpleNamespace(
            target=b"/", upgrade=b"", lb_cookies=cookies, field=lambda name: None
        )
        decision = proxy.by_cookie.route(head, b"", proxy.process.table_now())

        def responded() -> None:
            if decision.cookie is not None:
                self._cookies[number] = decision.cookie

        self._obtain(proxy, proxy.by_cookie, decision, set(), responded)

    def _obtain(
        self,
        proxy: Proxy,
        chooser: BackendChooser[SimBackend],
        decision: Decision[SimBackend],
        failed: set[BackendName],
        responded: Callable[[], None],
    ) -> None:
        """As `upstream.connections.connector`: claim, connect, and try elsewhere on failure."""
        if decision.proposal is not None and decision.proposal.backend == FETCH_BACKEND:
            return  # A fetch makes no pin, and refusals are not judged.
        if decision.proposal is not None:
            self._claim(
                proxy, chooser, decision, failed,
                lambda: self._connect(proxy, chooser, decision, failed, responded),
            )  # fmt: skip
        else:
            if decision.pin is not None and decision.key is not None:
                self._notes.followed(proxy.process, decision.key, decision.pin)
            self._connect(proxy, chooser, decision, failed, responded)

    def _connect(
        self,
        proxy: Proxy,
        chooser: BackendChooser[SimBackend],
        decision: Decision[SimBackend],
        failed: set[BackendName],
        responded: Callable[[], None],
    ) -> None:
        backend = decision.backend
        if backend is None or len(failed) >= ATTEMPTS_MAX:
            return
        if backend.name not in self._down:
            responded()
            return
        failed.add(backend.name)
        backend.is_up = False
        chooser.redispatch(decision, failed)
        if decision.proposal is not None:
            self._obtain(proxy, chooser, decision, failed, responded)

    def _claim(
        self,
        proxy: Proxy,
        chooser: BackendChooser[SimBackend],
        decision: Decision[SimBackend],
        failed: set[BackendName],
        settled: Callable[[], None],
    ) -> None:
        def first(pin: Pin) -> None:
            chooser.apply_pin(decision, pin, proxy.process.table_now())
            if decision.backend is not None and decision.backend.name not in failed:
                settled()
                return
            chooser.redispatch(decision, failed)
            if decision.proposal is not None:
                self._ask(proxy, decision, second)

        def second(pin: Pin) -> None:
            chooser.apply_pin(decision, pin, proxy.process.table_now())
            if decision.backend is None or decision.backend.name in failed:
                chooser.choose_stand_in(decision, failed)
            settled()

        self._ask(proxy, decision, first)

    def _ask(
        self, proxy: Proxy, decision: Decision[SimBackend], then: Callable[[Pin], None]
    ) -> None:
        proposal = decision.proposal
        assert proposal is not None
        ticket = self._notes.asked(proxy.process, proposal.key)

        def answered(pin: Pin) -> None:
            self._notes.answered(ticket, pin)
            then(pin)

        proxy.claim(proposal, answered)

    def _unpin(self, proxy: Proxy, number: int) -> None:
        key = self.key_of(number)
        if proxy.process.table.unpin(key):
            self._notes.unpinned(proxy.process, key)


def _address(number: int) -> bytes:
    return b"10.1.0.%d" % number
