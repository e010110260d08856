"""A node in memory, for tests of what stands around it: two pools, three members, two pins."""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from types import SimpleNamespace
from unittest.mock import AsyncMock
from urllib.parse import urlsplit

from prometheus_client.core import Metric

from meshlb.cluster.transport.broadcasts import Receipt
from meshlb.cluster.values.replicated_values import ValuesCounters, ValueSizeLimits
from meshlb.core.configuration.acme_schedule import Issuance
from meshlb.core.fitness.checks import Duty
from meshlb.core.pins.slots import ClaimCounters
from meshlb.counters import (
    ListenerCounters,
    MeshCounters,
    ProxyCounters,
    PubsubCounters,
    QueueCounters,
    WorkerCounters,
)
from meshlb.errors import AdminError, ConfigError, UpgradeError
from meshlb.logs.recent_events import RecentEvents
from meshlb.logs.recent_moves import RecentMoves
from meshlb.model import (
    BackendName,
    BackendState,
    ClusterSecret,
    KeyId,
    MemberState,
    NodeName,
    PoolName,
)
from meshlb.monitoring.event_lists import events_view
from meshlb.monitoring.events import EventFilter, own_report
from meshlb.monitoring.findings.finding import Finding
from meshlb.monitoring.findings.incidents import Incidents
from meshlb.monitoring.prometheus.exposition import make_registry
from meshlb.monitoring.prometheus.metrics import current_metrics
from meshlb.monitoring.rules.all_rules import evaluate_rules
from meshlb.net.loop_lag import LoopLag
from meshlb.views import (
    BackendView,
    CertificateView,
    ClusterLoadView,
    ClusterTrafficView,
    ConfigView,
    CountedNodesView,
    EventGapView,
    EventsView,
    Explanation,
    FloatingAddressView,
    KeyStep,
    KeyView,
    MemberView,
    NextProcess,
    OverrideView,
    PinChange,
    PinView,
    PoolView,
    PubsubView,
    PushedView,
    PushView,
    RouteView,
    SplitOverrideView,
    SplitPoolView,
    SplitView,
    StatusView,
    StoreView,
    SyncView,
    TrafficView,
    UpgradeView,
    ValuesView,
    WorkerView,
)
from meshlb.wire.seal import key_id_of
from tests.fakes.evidence import evidence_from, unserved_findings

POOL = PoolName("app")
NOW = 1_767_330_000.0  # 2026-01-02 05:00:00 UTC
SYNC = {"lb-2": SyncView(age_s=3.0, differing_keys=0)}

THREE_VALUES = SimpleNamespace(
    count=3,
    size_bytes=300,
    size_limits=ValueSizeLimits(total_bytes=1_000, value_bytes=100),
    counters=ValuesCounters(refused=Counter(OOM=2)),
    rounds=SimpleNamespace(degraded=None),
)
IDLE_REDIS = SimpleNamespace(
    ports=(),
    clients=0,
    subscriptions=0,
    refused=0,
    logins_refused=0,
    rebalanced=0,
    denied=Counter(),
    beyond_limits=Counter(),
    counters=PubsubCounters(),
)


def make_backend(name: str) -> BackendView:
    return BackendView(
        name=name,
        address="127.0.0.1:9001",
        state=BackendState.UP,
        weight=1,
        connections=2,
        connections_elsewhere=1,
        cluster=ClusterLoadView(connections=3, in_flight=1, tunnels=2),
        pins=1,
        reason="",
    )


def make_pin(key: str, backend: str) -> PinView:
    return PinView(
        key=key,
        pool=POOL,
        backend=backend,
        by="header",
        epoch=1,
        rank="quorate",
        made_by="lb-2",
        made_at="2026-01-02T03:04:05Z",
        expires_in_s=1180.0,
    )


def _proxy_counters() -> ProxyCounters:
    web = ListenerCounters()
    web.answered[2] = 7
    queues = {"app/s1": QueueCounters(waiting=3, waits=9, waits_failed=4)}
    return ProxyCounters(pins_hit=5, pins_new=2, listeners={"web": web}, queues=queues)


def _config_parts() -> SimpleNamespace:
    issuance, dates = Issuance(ends_ms=5_000, failures=1), SimpleNamespace(expiry_times={})
    return SimpleNamespace(
        pusher=None,
        reloader=SimpleNamespace(succeeded=2, failed=1, last_failure=None, certificate_dates=dates),
        kubernetes=SimpleNamespace(fault="", rejected_count=0, gateway_rejected_count=0),
        certificates=SimpleNamespace(issuances=lambda: [(("shop.example",), issuance)]),
    )


class NoConfirmations:
    """Adds nothing to the answers of commands, like a node of release 0.3."""

    def snapshot(self) -> None:
        return None

    async def confirm_change(self, *change: object) -> dict[str, object]:
        return {}


@dataclass
class FakeNode:
    """The state behind `parts`; keys are pinned under their own names."""

    pinned: dict[str, str] = field(default_factory=lambda: {"alice": "s1", "bob": "s2"})
    names_elsewhere: tuple[str, ...] = ("x1",)
    """The backends of its other pool."""
    epoch: int = 1
    """Of every pin."""
    states: dict[str, BackendState] = field(default_factory=dict)
    unready: str = ""
    disk_trouble: str = ""
    left: bool = False
    forgotten: list[str] = field(default_factory=list)
    split_orders: list[tuple[str, object, bool]] = field(default_factory=list)
    broken: bool = False
    quorate: bool = True
    cost_of_leaving: str = ""
    voters: tuple[str, ...] = ()
    unmet: tuple[str, ...] = ()
    unserved_pools: dict[str, str] = field(default_factory=dict)
    backends_down: dict[str, tuple[str, ...]] = field(default_factory=dict)
    workers: tuple[WorkerView, ...] = ()
    pubsub: PubsubView | None = None
    values: ValuesView | None = None
    certificates: tuple[CertificateView, ...] = ()
    times_viewed: int = 0
    """How often somebody has looked at all backends."""
    moves: int = 1
    """Pins that its last partition has moved; below 0: there was none."""
    deaf: tuple[str, ...] = ()
    """Members that acknowledge nothing."""
    held: list[str] = field(default_factory=lambda: ["00000001", "00000002"])
    sealing: str = "00000001"
    reluctant: bool = False
    """Orders about secrets are refused, unless by force."""
    faults: tuple[str, ...] = ()
    away: tuple[str, ...] = ()
    pushed: tuple[object, ...] = ()
    brought: dict[str, bytes] = field(default_factory=dict)
    features: tuple[str, ...] = ("broadcast", "events")
    last_push: PushedView | None = None
    """Of its configuration file as it is now."""
    changes: tuple[str, ...] = ()
    """What a reload changes."""
    upgrades: int = 0
    upgrade_fails: str = ""
    """Why the new process does not take over."""
    addresses: dict[str, FloatingAddressView] = field(default_factory=dict)
    silent: bool = False
    """A live member does not acknowledge orders about secrets."""
    more_findings: tuple[Finding, ...] = ()
    logged: RecentEvents = field(default_factory=RecentEvents, compare=False)
    moved_sessions: RecentMoves = field(default_factory=RecentMoves, compare=False)
    event_gaps: tuple[EventGapView, ...] = ()

    def parts(self) -> SimpleNamespace:
        """Return a stand-in for `meshlb.admin.parts.AdminParts`."""
        return SimpleNamespace(
            **vars(self._node()),
            monitor=SimpleNamespace(
                status=self.status,
                grouped_status=self.status,  # As a release up to 0.8.1 answers.
                members=self.members,
                member_details=SimpleNamespace(with_details=self.with_details),
                events=self.events,
                cluster_events=self.cluster_events,
                traffic=self.traffic,
                cluster_traffic=SimpleNamespace(view=self.cluster_traffic),
                pools=SimpleNamespace(
                    matching=self.some_pools,
                    usage=SimpleNamespace(counted_nodes=self.counted_nodes),
                ),
                outages=SimpleNamespace(clients=SimpleNamespace(grouped_by=lambda *labels: {})),
            ),
            confirmations=NoConfirmations(),
            find_routes=self.routes,
            inviter=SimpleNamespace(encrypted_files=self.invitation, thread_limiter=None),
            keys=self.keys,
            metrics=make_registry(self.metrics),
            audit_log=SimpleNamespace(log_request=lambda request, body, by: None),
            move_reports=SimpleNamespace(fetch_missing=AsyncMock(return_value=False)),
            pins=SimpleNamespace(search=self.pins, explain=self.explain, unpin=self.unpin),
            rollouts=SimpleNamespace(record=self._refuse_rollouts),
            splits=SimpleNamespace(
                all=lambda: self.splits(), set=self.set_split, reset=self.reset_split
            ),
        )

    def _refuse_rollouts(self, *arguments: object) -> None:
        raise AdminError(404, "not_found", "the fake node has no rollouts")

    def _node(self) -> SimpleNamespace:
        pools = {
            pool: SimpleNamespace(name=pool, backends={n: SimpleNamespace(name=n) for n in names})
            for pool, names in self.backend_names().items()
        }
        for pool in pools.values():
            pool.partners, pool.pools_sharing_backend = (), lambda backend, pool=pool: [pool]
            pool.has_rooms = False
            pool.rules = ()
        members = [
            SimpleNamespace(name=each.name, state=MemberState[each.state.upper()])
            for each in self.members()
        ]
        return SimpleNamespace(
            readiness=SimpleNamespace(explain=lambda: self.unready, why_unfit=str),
            upgrade=self.upgrade,
            leave=self.leave,
            addresses=SimpleNamespace(
                is_away=True,
                holders=dict,
                next_giver=lambda: None,
                request_rebalance=lambda: None,
                is_upgrading=False,
                stay_away=self._drain,
                wait_for_drain=self._wait_for_drain,
                come_back=self._undrain,
            ),
            mesh=SimpleNamespace(
                members=lambda: members,
                keys=None,
                membership=self,
                table=SimpleNamespace(catch_up=AsyncMock()),
                overrides=SimpleNamespace(values_in_force=lambda: dict(self.states)),
                forget=self.forget,
                set_backend_states=self.set_backend_states,
                set_pool_state=self.set_backend_states,
                pins=SimpleNamespace(healed_partitions=SimpleNamespace(all=self.healed_partitions)),
            ),
            config=SimpleNamespace(
                pusher=self,
                certificates=SimpleNamespace(issuances=tuple),
                reloader=SimpleNamespace(
                    reload=self.reload,
                    settings=SimpleNamespace(node=SimpleNamespace(shutdown_timeout_s=10.0)),
                    warnings=(),
                    certificate_dates=SimpleNamespace(lifetimes=()),
                ),
            ),
            serving=SimpleNamespace(
                plane=SimpleNamespace(pools=pools, settings=SimpleNamespace(listeners=())),
                counters=lambda: WorkerCounters(_proxy_counters()),
            ),
        )

    def status(self) -> StatusView:
        facts = self._facts()
        status, members = asdict(facts), [asdict(each) for each in self.members()]
        found = evaluate_rules(evidence_from(status, members, NOW, unserved_findings(status)))
        found = Incidents({}).update([*self.more_findings, *found], now=NOW, uptime_s=0)
        return replace(facts, findings=tuple(each.view() for each in found))

    def events(self, wanted: EventFilter) -> EventsView:
        report = own_report(wanted, self.logged, self.moved_sessions)
        return events_view({NodeName("lb-1"): report}, wanted, report.made_at)

    async def cluster_events(self, wanted: EventFilter) -> EventsView:
        """Answer as if lb-2 had the same events and moves as this node."""
        report = own_report(wanted, self.logged, self.moved_sessions)
        reports = {NodeName("lb-1"): report, NodeName("lb-2"): report}
        return events_view(reports, wanted, report.made_at, self.event_gaps)

    def _facts(self) -> StatusView:
        if self.broken:
            raise RuntimeError("a bug")
        return StatusView(
            node="lb-1",
            version="0.10.0",
            pid=4712 if self.upgrades and not self.upgrade_fails else 4711,
            cluster="shop",
            uptime_s=12.5,
            members={"alive": 2, "suspect": 0, "dead": 1, "left": 0},
            backends={"up": 2 + len(self.names_elsewhere), "down": 0},
            pins=len(self.pinned),
            in_sync=not self.unready,
            ready=not self.unready,
            reason=self.unready,
            quorate=self.quorate,
            cost_of_leaving=self.cost_of_leaving,
            voters=self.voters,
            addresses=self.addresses,
            unmet=self.unmet,
            unserved_pools=self.unserved_pools,
            backends_down=self.backends_down,
            protocol=2,
            listeners={"web": "127.0.0.1:8080"},
            sync=SYNC,
            workers=self.workers,
            pubsub=self.pubsub,
            values=self.values,
            certificates=self.certificates,
            store=StoreView(written=not self.disk_trouble, reason=self.disk_trouble, waiting=1234),
            upgrade=UpgradeView(
                failed_at="2026-01-02T05:00:00Z" if self.upgrades and self.upgrade_fails else None,
                reason=self.upgrade_fails,
            ),
            config=ConfigView(
                loaded_at="2026-01-02T03:04:05Z",
                failed_at="2026-01-02T04:00:00Z" if self.faults else None,
                faults=self.faults,
                pushed=self.last_push,
                differing={"lb-2": "its file was edited after push 7"} if self.last_push else {},
            ),
        )

    async def with_details(self, members: tuple[MemberView, ...]) -> tuple[MemberView, ...]:
        return members

    def members(self) -> tuple[MemberView, ...]:
        states = {"lb-1": "alive", "lb-2": "alive", "lb-3": "dead"}
        return tuple(
            MemberView(
                name=name,
                address="127.0.0.1:7946",
                state=state,
                incarnation=1_700_000_000_000,
                boot_id="00ff00ff00ff00ff",
                synced=True,
                is_self=name == "lb-1",
                for_s=90.0,
                protocol=(1, 2),
                features=self.features,
                sync=SYNC.get(name),
            )
            for name, state in states.items()
        )

    def healed_partitions(self) -> tuple[SimpleNamespace, ...]:
        if self.moves < 0:
            return ()
        move = SimpleNamespace(key=b"\xab" * 16, pool=POOL, moved_from="s1", moved_to="s2")
        return (
            SimpleNamespace(
                began_at=1_767_323_045.678,
                members=("lb-2",),
                is_over=True,
                moved_count=self.moves,
                moves=(move,) * self.moves,
            ),
        )

    def backend_names(self) -> dict[str, tuple[str, ...]]:
        return {"app": ("s1", "s2"), "other": ("x1",)}

    def pools(self) -> tuple[PoolView, ...]:
        self.times_viewed += 1
        backends = tuple(
            replace(
                make_backend(name),
                state=self.states.get(name, BackendState.UP),
                order=self._override(name),
            )
            for name in ("s1", "s2")
        )
        elsewhere = tuple(map(make_backend, self.names_elsewhere))
        other = PoolView(name="other", balance="rendezvous", backends=elsewhere)
        return PoolView(name=POOL, balance="round-robin", backends=backends), other

    def some_pools(self, match: str, limit: int | None) -> tuple[tuple[PoolView, ...], int]:
        pools = self.pools()
        return pools[:limit], len(pools)

    def counted_nodes(self) -> CountedNodesView:
        missing = {"lb-3": "it is dead"}
        return CountedNodesView(this="lb-1", counted=("lb-1", "lb-2"), missing=missing, older=())

    def _override(self, backend: str) -> OverrideView | None:
        state = self.states.get(backend)
        at = "2026-01-02T03:04:05.678+00:00"
        return None if state is None else OverrideView(state=state, by="lb-2", at=at)

    async def pins(
        self, pool: PoolName | None, backend: BackendName | None, limit: int
    ) -> tuple[PinView, ...]:
        found = [
            make_pin(key, pinned_to)
            for key, pinned_to in self.pinned.items()
            if pool in (None, POOL) and backend in (None, pinned_to)
        ]
        return tuple(found[:limit])

    def explain(self, pool: PoolName, key: str) -> Explanation | None:
        if pool != POOL or key not in self.pinned:
            return None
        return Explanation(
            key="0123456789abcdef0123456789abcdef",
            pool=POOL,
            backend=self.pinned[key],
            by="header",
            made_by="lb-2",
            made_at="2026-01-02T03:04:05Z",
            epoch=self.epoch,
            rank="quorate",
            expires_in_s=1180.0,
            home="lb-2",
            backup="lb-1",
            backend_state="up",
            history=(PinChange(at="2026-01-02T03:04:05Z", what="moved from s2: s2 is down"),),
        )

    def routes(self, url: str, client: str) -> tuple[RouteView, ...]:
        """A pool for /x, a closed path, a host that has moved, and a listener that answers 404."""
        parts = urlsplit(url)
        if not parts.hostname:
            raise ValueError("expected http://HOST/PATH")
        web = RouteView(listener="web", route="", pool=POOL, status=None, location="")
        if parts.path == "/x":
            web = replace(web, route="/x", pool="other")
        elif parts.path == "/staff" and client == "127.0.9.1":
            web = replace(web, route="/staff", pool="other")
        elif parts.path == "/admin":
            web = replace(web, route="/admin", pool=None, status=403)
        elif parts.hostname == "old.example":
            there = "https://new.example/"
            web = replace(web, route="old.example", pool=None, status=308, location=there)
        elif parts.hostname == "two.example":
            return web, replace(web, listener="inner", pool=None, status=404)
        return (web,)

    @property
    def traffic(self) -> SimpleNamespace:
        at, none = "2026-01-02T03:04:05+00:00", None
        quiet = TrafficView(at=at, requests_per_s=0, errors_per_s=0, median_s=none, p95_s=none)
        busy = replace(quiet, requests_per_s=12.5, errors_per_s=0.5, median_s=0.02, p95_s=0.4)
        return SimpleNamespace(points=lambda: (quiet, busy))

    async def cluster_traffic(self) -> ClusterTrafficView:
        points, dead = self.traffic.points(), {"lb-3": "it is dead"}
        nodes = CountedNodesView(this="lb-1", counted=("lb-1", "lb-2"), missing=dead, older=())
        return ClusterTrafficView(traffic=points, nodes=nodes, since={"lb-2": points[1].at})

    def metrics(self) -> Iterator[Metric]:
        sync = {"lb-2": SimpleNamespace(as_of=0.0, differing=4)}
        own = SimpleNamespace(
            limits=SimpleNamespace(view=tuple),
            address_watch=SimpleNamespace(conflicts=["10.0.0.101"]),
            serving=SimpleNamespace(
                counters=lambda: WorkerCounters(_proxy_counters()),
                backends=lambda: [((POOL, "s1"), SimpleNamespace(state="down", is_standby=True))],
                backend_counts=SimpleNamespace(connections=lambda: {(POOL, "s1"): 2}),
                idle_upstreams=lambda: 0,
                precedences=lambda: {POOL: (1, False)},
                loop_lags=[LoopLag()],
                backends_serving=lambda: {POOL: 0},
                plane=SimpleNamespace(route_splits={}, blocked=SimpleNamespace(networks=())),
                rooms=SimpleNamespace(misplaced_counts=list),
                workers=self.workers,
            ),
            mesh=SimpleNamespace(
                counters=MeshCounters(datagrams_refused=Counter(seal=3)),
                pins=SimpleNamespace(
                    claims=SimpleNamespace(counters=ClaimCounters()),
                    healed_partitions=SimpleNamespace(count=0, moved_count=0),
                    repair=SimpleNamespace(last_comparisons=lambda: sync),
                ),
                clock=SimpleNamespace(now=lambda: 3.5),
                name="lb-1",
                members=list,
                is_quorate=self.quorate,
                best_effort=SimpleNamespace(missed=0),
                fitness=SimpleNamespace(given_up=lambda name: Duty.DNS, duty_changes={Duty.DNS: 1}),
            ),
            addresses=SimpleNamespace(
                holders=lambda: {"10.0.0.101": "lb-1"},
                held_for_s=lambda: {"10.0.0.101": 60.0},
                takeover_count=1,
            ),
            upgrader=SimpleNamespace(failed_at=None),
            config=_config_parts(),
            store=SimpleNamespace(
                counts=lambda: {(POOL, "s1"): 1},
                degraded=None,
                uncommitted_count=0,
                dropped_pins=0,
            ),
            ports=SimpleNamespace(
                redis=IDLE_REDIS,
                values=SimpleNamespace(shared=THREE_VALUES),
                name_server=SimpleNamespace(outcomes={"answered": 4}),
                earlier_outcomes={},
            ),
        )
        verdict = SimpleNamespace(current=lambda names_this_node: self.more_findings)
        lost_clients = SimpleNamespace(known_client_count=90, notified_count=40)
        return current_metrics(own, verdict, SimpleNamespace(progress=None), lost_clients)

    async def unpin(self, pool: PoolName, key: str) -> bool:
        return self.pinned.pop(key, None) is not None

    async def set_backend_states(
        self, pool: PoolName, backends: list[BackendName], state: BackendState, **options: bool
    ) -> Receipt:
        self.states |= dict.fromkeys(backends, state)
        return Receipt(acknowledged=("lb-2",), waiting_for=self.deaf, gone=())

    def splits(self) -> tuple[SplitView, ...]:
        """Return two splits that share a pool; an operator has set the weights of the first."""
        stable = SplitPoolView(name="stable", weight=3, configured_weight=1, share=0.75)
        other = replace(stable, weight=1, share=0.25)
        override = SplitOverrideView(by="lb-2", at="2026-01-01T00:00:00.000+00:00")
        return tuple(
            SplitView(
                name=f"{name}+stable",
                routes=("web",),
                override=override if name == "canary" else None,
                pools=(stable, replace(other, name=name)),
            )
            for name in ("canary", "next")
        )

    async def set_split(self, name: str, weights: object, *, moves_sessions: bool) -> Receipt:
        self.split_orders.append((name, weights, moves_sessions))
        return Receipt(acknowledged=("lb-1",), waiting_for=("lb-3",), gone=())

    async def reset_split(self, name: str) -> Receipt:
        return await self.set_split(name, None, moves_sessions=False)

    @property
    def keys(self) -> SimpleNamespace:
        return SimpleNamespace(
            all=self._keys, install=self._install_key, use=self._use_key, remove=self._remove_key
        )

    def _keys(self) -> tuple[KeyView, ...]:
        return tuple(
            KeyView(
                id=key_id,
                sealing=key_id == self.sealing,
                members={
                    "lb-1": "sealing" if key_id == self.sealing else "held",
                    "lb-2": "held",
                    "lb-3": "unknown",
                },
            )
            for key_id in self.held
        )

    async def _install_key(self, secret: ClusterSecret) -> KeyStep:
        key_id = key_id_of(secret).hex()
        self.held.append(key_id)
        return self._step(key_id)

    async def _use_key(self, key_id: KeyId, *, force: bool) -> KeyStep:
        if key_id.hex() not in self.held:
            raise AdminError(404, "unknown_key", "there is no such secret here")
        if self.reluctant and not force:
            raise AdminError(409, "not_installed", "not all members have the secret: lb-2")
        self.sealing = key_id.hex()
        return self._step(key_id.hex())

    async def _remove_key(self, key_id: KeyId, *, force: bool) -> KeyStep:
        if key_id.hex() not in self.held:
            raise AdminError(404, "unknown_key", "there is no such secret here")
        if self.reluctant and not force:
            raise AdminError(409, "in_use", "members may still need the secret: lb-2")
        self.held.remove(key_id.hex())
        return self._step(key_id.hex())

    def _step(self, key_id: str) -> KeyStep:
        return KeyStep(
            id=key_id,
            acknowledged=("lb-1",) if self.silent else ("lb-1", "lb-2"),
            waiting_for=("lb-2",) if self.silent else (),
            away=("lb-3",),
        )

    def forget(self, member: str) -> bool:
        dead = [each.name for each in self.members() if (each.name, each.state) == (member, "dead")]
        self.forgotten += dead
        return bool(dead)

    async def reload(self) -> tuple[str, ...]:
        if self.faults:
            raise ConfigError(list(self.faults))
        return self.changes

    async def push(
        self,
        content: bytes,
        attachments: Mapping[str, bytes],
        *,
        by: str,
        is_forced: bool,
        is_for_upgrade: bool,
        takes_addresses: bool,
        goes_back_to: int,
    ) -> PushView:
        if self.faults:
            raise AdminError(422, "faulty_configuration", "not pushed", faults=self.faults)
        self.pushed, self.brought = (content, by, is_forced, is_for_upgrade), dict(attachments)
        return PushView(number=7, taken_by=("lb-1", "lb-2"), waiting_for=(), away=self.away)

    async def upgrade(self) -> NextProcess:
        if self.faults:
            raise UpgradeError("refused", self.faults)
        self.upgrades += 1
        return NextProcess(pid=4712, admin="127.0.0.1:7900")

    def invitation(self, until: int, proof: str) -> bytes:
        return b"sealed %d" % until

    async def _drain(self) -> None:
        self.drained = True

    async def _wait_for_drain(self) -> None:
        """Return at once, because a drain takes no time here."""

    def _undrain(self) -> None:
        self.drained = False

    def leave(self) -> None:
        self.left = True
