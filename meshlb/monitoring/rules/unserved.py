"""Explains which clients are not served, and why: what an operator has to see first.

The sentences of these findings also appear in the `unserved` fields of the status and of pools.

A finding is an alert, made by calling its `FindingType`. A `stage` is another wording of the same
problem, whose findings keep their id. Among stages of the same severity, a higher `grade` is worse.
"""

import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from meshlb.config.schema import ListenerSettings, PoolSettings, Settings, binds_of
from meshlb.model import BackendState
from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, FindingType
from meshlb.views import BackendView, DiscoveryView, FloatingAddressView, iso_time
lazy from meshlb.counters import ListenerCounters

BACKENDS_NAMED_MAX = 3
"""The number of backends that are named for each pool; the others are only counted."""
_HTTP_EFFECT = "get 503"
_EFFECTS = {"http": _HTTP_EFFECT, "tcp": "are disconnected", "udp": "get no answer"}
"""What clients notice if no backend accepts them, by the protocol of their listener."""

NO_BACKEND_UP: Final = FindingType(
    "not_served",
    ERROR,
    "No backend of pool {pool} is up, so clients {effect}",
    detail="{why}",
    grade=2,
)
ALL_DRAINING: Final = NO_BACKEND_UP.stage(
    ERROR, "No backend of pool {pool} is up, so new clients {effect}", grade=1
)
POOL_EMPTY: Final = NO_BACKEND_UP.stage(ERROR, "Pool {pool} has no backend, so clients {effect}")
ALL_WEIGHTS_ZERO: Final = NO_BACKEND_UP.stage(
    ERROR,
    "All backends of pool {pool} that are up have the weight 0, so new clients {effect};"
    " `meshlb weight` changes that",
    grade=1,
)
POOL_FULL: Final = FindingType(
    "not_served",
    ERROR,
    "Pool {pool} is full",
    detail="its backends have {taken:,} requests, all that `max_connections` allows, and"
    " {waiting:,} more are waiting",
)
POOL_WITHOUT_CAPACITY: Final = POOL_FULL.stage(
    ERROR, "Pool {pool} has no room", detail="no backend takes clients"
)
STRICT_MODE_REFUSES: Final = FindingType(
    "not_served",
    ERROR,
    'New sessions are refused without a majority (`mode = "strict"`)',
    detail="{why}",
)
ADDRESS_NOT_HELD: Final = FindingType(
    "not_served", ERROR, "No client is served at {address}", detail="no node holds the address{why}"
)
LISTENER_FULL: Final = FindingType(
    "not_served",
    ERROR,
    "No new client is served by listener {listener}",
    detail="{why}. New clients wait",
)
UNROUTED: Final = FindingType(
    "not_served",
    ERROR,
    "No client is served by listener {listener}",
    detail="no route matches their requests; {count:,} {requests} got 404, none was routed",
)
"""The finding for a listener whose requests match no route. Scanners cause that too, so it is
reported only in an outage.
"""
ADDRESS_ABSENT: Final = FindingType(
    "address_absent",
    ERROR,
    "{host}",
    text="The machine does not have the address {host}",
    detail="nobody can reach {binds} until it appears; check the network port, or correct `bind`",
)


def unserved_pool_finding(
    name: str,
    settings: PoolSettings,
    backends: tuple[BackendView, ...],
    discovery: DiscoveryView | None,
    protocols: Collection[str] = (),
) -> Finding | None:
    """Return a finding that says why the pool's requests fail or are queued; None if they are not.

    Args:
        name: the name of the pool.
        settings: its configuration.
        backends: its backends.
        discovery: the state of its service discovery, if it has any.
        protocols: the protocols of the listeners that use it, which decide what clients notice.
    """
    effect = effect_on_clients(protocols)
    up_backends = [backend for backend in backends if backend.state is BackendState.UP]
    if up_backends and not any(backend.weight for backend in up_backends):
        return ALL_WEIGHTS_ZERO(pool=name, effect=effect, why="")

    up_backends = [backend for backend in up_backends if backend.weight]
    if up_backends:
        # The figures "elsewhere" are those of the other nodes.
        waiting = sum(backend.waiting + backend.waiting_elsewhere for backend in backends)
        connection_counts = [
            backend.connections + backend.connections_elsewhere
            for backend in up_backends
            if not backend.is_idle_backup  # A backup does not relieve backends that are full.
        ]
        max_connections = settings.max_connections
        # The pool is full if every backend is at the limit, and requests wait or may not queue.
        if (
            max_connections is None
            or min(connection_counts, default=0) < max_connections
            or not (waiting or settings.queue_timeout_s == 0)
        ):
            return None
        return POOL_FULL(pool=name, taken=sum(connection_counts), waiting=waiting)

    if not backends:
        source = "" if discovery is None else f"{discovery.source} resolves to no address"
        if discovery is not None and discovery.source.startswith("k8s:"):
            source = f"{discovery.source} has no pod that is ready"
        fault = f" ({discovery.reason})" if discovery is not None and discovery.reason else ""
        return POOL_EMPTY(pool=name, effect=effect, why=source + fault)

    # The pool has backends, but none is up.
    states = [_describe_state(backend) for backend in backends[:BACKENDS_NAMED_MAX]]
    if len(backends) > len(states):
        states.append(f"and {len(backends) - len(states):,} more are not up either")
    is_draining = any(backend.state is BackendState.DRAINING for backend in backends)
    since = iso_time(time.time() - min(backend.for_s for backend in backends))
    finding_type = ALL_DRAINING if is_draining else NO_BACKEND_UP
    return finding_type(pool=name, effect=effect, why=", ".join(states), since=since)


def protocols_by_pool(listeners: Iterable[ListenerSettings]) -> dict[str, set[str]]:
    """Return the protocols of the listeners that use each pool."""
    protocols: dict[str, set[str]] = {}
    for listener in listeners:
        for pool in listener.pools:
            protocols.setdefault(pool, set()).add(listener.protocol)
    return protocols


def effect_on_clients(protocols: Collection[str]) -> str:
    """Return words such as "get 503", which complete "so clients ..."."""
    effects = [effect for protocol, effect in _EFFECTS.items() if protocol in protocols]
    return " or ".join(effects) or _HTTP_EFFECT


def _describe_state(backend: BackendView) -> str:
    state = {BackendState.MAINTENANCE: "in maintenance"}.get(backend.state, backend.state.value)
    return f"{backend.name} is {state}" + (f" ({backend.reason})" if backend.reason else "")


def full_listeners(
    listeners: Mapping[str, ListenerCounters], *, processes: int, descriptors: int
) -> dict[str, str]:
    """Return the listeners that accept no new clients, each with the reason.

    Args:
        listeners: the counters of all processes of the node together.
        processes: the number of processes that accept clients; a listener is full only if all are.
        descriptors: the limit on open files of each process.
    """
    reasons = {}
    for name, counters in listeners.items():
        # Each of these two counters is a number of processes that cannot accept clients.
        if counters.full_by_limit + counters.full_by_descriptors < processes:
            continue
        reasons[name] = (
            f"the node has run out of file descriptors, at its limit of {descriptors:,} open files;"
            " raise the limit (`ulimit -Hn`, LimitNOFILE= of systemd)"
            if counters.full_by_descriptors
            else "it has as many connections as `max_connections` allows"
        )
    return reasons


def unserved_node_findings(
    *,
    is_strict: bool,
    minority: str,
    addresses: Mapping[str, FloatingAddressView],
    unrouted: Mapping[str, int],
    full: Mapping[str, str] = frozendict(),
) -> Iterator[Finding]:
    """Yield findings that say why clients do not reach a pool, or cannot start a session there.

    Args:
        is_strict: whether `mode = "strict"` refuses new sessions now, as the node is in a minority.
        minority: why the node is in a minority.
        addresses: the floating addresses.
        unrouted: the number of recent requests of each listener at which none matched a route.
        full: the listeners that accept no new clients, each with the reason; see `full_listeners`.
    """
    if is_strict:
        yield STRICT_MODE_REFUSES(why=minority)
    for address, floating in addresses.items():
        # An address that is permanently configured on a member's machine has its own finding.
        if floating.holder is None and not floating.permanent_at:
            reason = f"; this node cannot take it: {floating.why_not}" if floating.why_not else ""
            yield ADDRESS_NOT_HELD(address=address, why=reason)
    for listener, reason in full.items():
        yield LISTENER_FULL(listener=listener, why=reason)
    for listener, count in unrouted.items():
        yield UNROUTED(listener=listener, count=count, requests="request" + "s" * (count != 1))


def absent_address_findings(hosts: Iterable[str], settings: Settings) -> Iterator[Finding]:
    """Yield a finding for each of `hosts`, the configured IP addresses that the machine lacks.

    It is only a warning if nothing but the admin API binds to that address.
    """
    for host in hosts:
        if binds := {address for address, _ in binds_of(settings) if address.host == host}:
            severity = WARNING if binds == {settings.admin.bind} else ERROR
            yield ADDRESS_ABSENT(severity=severity, host=host, binds=sorted(map(str, binds)))
