"""What an operator reads where somebody is not served."""

from dataclasses import replace

import pytest

from meshlb.config.schema import ListenerSettings, PoolSettings
from meshlb.counters import ListenerCounters
from meshlb.model import BackendState
from meshlb.monitoring.rules.unserved import (
    full_listeners,
    protocols_by_pool,
    unserved_node_findings,
    unserved_pool_finding,
)
from meshlb.views import BackendView, DiscoveryView, FloatingAddressView

UP, DOWN, DRAINING, MAINTENANCE = (
    BackendState.UP,
    BackendState.DOWN,
    BackendState.DRAINING,
    BackendState.MAINTENANCE,
)


def sentence(*facts) -> str:
    return found.sentence if (found := unserved_pool_finding(*facts)) else ""


def backends(*states: BackendState, busy: int = 0, waiting: int = 0) -> tuple[BackendView, ...]:
    return tuple(
        BackendView(
            name=f"s{number}",
            address="10.0.0.1:80",
            state=state,
            weight=1,
            connections=busy,
            connections_elsewhere=1,
            waiting_elsewhere=waiting,
            pins=0,
            reason="refused" if state is DOWN else "",
        )
        for number, state in enumerate(states, 1)
    )


@pytest.mark.parametrize(
    ("states", "said"),
    [
        ((UP, DOWN), ""),
        ((DOWN,), "No backend of pool app is up, so clients get 503: s1 is down (refused)"),
        (
            (DOWN, MAINTENANCE),
            "No backend of pool app is up, so clients get 503: s1 is down (refused), s2 is in main",
        ),
        (
            (DRAINING, DOWN),
            "No backend of pool app is up, so new clients get 503: s1 is draining, s2 is down"
            " (refused)",
        ),
        ((DOWN,) * 5, "s3 is down (refused), and 2 more are not up either"),
    ],
)
def test_a_pool_without_a_usable_backend_is_explained(states, said) -> None:
    found = sentence("app", PoolSettings(), backends(*states), None)
    assert said in found
    assert bool(said) == bool(found)


@pytest.mark.parametrize(
    ("protocols", "effect"),
    [
        (["http"], "get 503"),
        (["tcp"], "are disconnected"),
        (["udp"], "get no answer"),
        (["tcp", "http"], "get 503 or are disconnected"),
    ],
)
def test_the_stated_effect_on_clients_depends_on_the_listener_protocols(protocols, effect) -> None:
    used = [*((protocol, "app") for protocol in protocols), ("udp", "other")]
    listeners = [
        ListenerSettings.model_validate(
            {"name": "web", "bind": "127.0.0.1:80", "protocol": protocol, "pool": pool}
        )
        for protocol, pool in used
    ]
    found = sentence(
        "app", PoolSettings(), backends(DOWN), None, protocols_by_pool(listeners)["app"]
    )
    assert found == f"No backend of pool app is up, so clients {effect}: s1 is down (refused)"
    found = sentence("app", PoolSettings(), (), None, protocols_by_pool(listeners)["app"])
    assert found == f"Pool app has no backend, so clients {effect}"


def test_an_empty_pool_names_its_discovery_source() -> None:
    known = DiscoveryView(source="dns:app:80", backends=0, answered_at=None, reason="no name")
    assert sentence("app", PoolSettings(), (), known) == (
        "Pool app has no backend, so clients get 503: dns:app:80 resolves to no address (no name)"
    )


def test_a_pool_is_full_when_all_backends_are_at_their_limit_and_requests_wait() -> None:
    for busy, waiting, timeout_s, is_full in (
        (1, 1, 5, True),
        (1, 0, 5, False),
        (1, 0, 0, True),  # Nobody waits where the next one is refused at once.
        (0, 1, 5, False),
    ):
        there = backends(UP, UP, DOWN, busy=busy, waiting=waiting)
        settings = PoolSettings(max_connections=2, queue_timeout=f"{timeout_s}s")
        found = sentence("app", settings, there, None)
        assert ("Pool app is full: its backends have 4 requests" in found) == is_full


def test_a_pool_is_full_although_an_idle_backup_has_room() -> None:
    (full,) = backends(UP, busy=1, waiting=1)
    spare = replace(full, name="spare", connections=0, connections_elsewhere=0, waiting_elsewhere=0)
    settings = PoolSettings(max_connections=2)
    backup = replace(spare, is_idle_backup=True)
    assert sentence("app", settings, (full, backup), None).startswith("Pool app is full")
    assert sentence("app", settings, (full, spare), None) == ""


def test_a_listener_is_full_once_no_process_accepts_clients():
    counted = {
        "web": ListenerCounters(full_by_descriptors=2),
        "api": ListenerCounters(full_by_limit=2),
        "db": ListenerCounters(full_by_limit=1),
    }
    found = full_listeners(counted, processes=2, descriptors=1_024)
    assert list(found) == ["web", "api"]
    assert "1,024 open files" in found["web"]
    assert "`max_connections`" in found["api"]
    (said, _) = unserved_node_findings(
        is_strict=False, minority="", addresses={}, unrouted={}, full=found
    )
    assert said.sentence.startswith(
        "No new client is served by listener web: the node has run out of file descriptors"
    )


def test_node_level_reasons_for_unserved_clients_are_listed() -> None:
    held = FloatingAddressView(holder="lb-2", why_not="it has enough")
    lost = FloatingAddressView(holder=None, why_not="no such network")
    found = unserved_node_findings(
        is_strict=True,
        minority="1 of 3 voters is there",
        addresses={"10.0.0.1": held, "10.0.0.2": lost},
        unrouted={"web": 1},
    )
    for said, part in zip(
        found,
        ("refused without a majority", "at 10.0.0.2: no node", "no route matches"),
        strict=True,
    ):
        assert part in said.sentence
    assert not list(
        unserved_node_findings(
            is_strict=False, minority="", addresses={"10.0.0.1": held}, unrouted={}
        )
    )
