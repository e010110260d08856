"""Which connected clients the rules of a listener keep, cut off, or send elsewhere."""

from types import SimpleNamespace
from typing import Any

import pytest

from meshlb.config.schema import ListenerSettings
from meshlb.net.tls.to_clients import TlsProof
from meshlb.proxy.admission.access_policy import GRACE_S, AccessPolicy, ClientCredentials, Farewell
from meshlb.proxy.routing.address_rules import AdmittedAddresses

HEAD = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
WEBSOCKET = HEAD[:-2] + b"Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\r\n"
PROOF = TlsProof("TLSv1.3", frozenset([b"ca"]), b"chain", b"a.test")
TLS = SimpleNamespace(accepts=lambda proof, note: proof == PROOF)
PASSED_THROUGH: Any = {
    "app.test": SimpleNamespace(name="app"),
    "new.test": SimpleNamespace(name="new"),
}
SHARED_RULE = "query room 1"


@pytest.mark.parametrize("head", [b"", HEAD, WEBSOCKET])
def test_an_admission_reaches_another_process_unchanged(head):
    credentials = ClientCredentials(b"10.0.0.1", False, True, PROOF, head, "app", ("ann", b"hash"))
    assert ClientCredentials.unpack(credentials.pack()) == credentials


def review(options: dict[str, Any], presented: dict[str, Any], rule: str) -> str:
    """Return what a listener with `options` does to a tunnel to the pool `app`."""
    settings = ListenerSettings.model_construct(**{"protocol": "tcp", "pool": "app", **options})
    admitted = AdmittedAddresses(settings) if settings.has_address_lists else None
    context = SimpleNamespace(settings=settings, admitted_addresses=admitted)
    access_policy = AccessPolicy(context, settings.tls, PASSED_THROUGH.get)
    has_rules = "from_" in options or "not_from" in options
    assert access_policy.refuses_connections_by_address == has_rules
    done = []
    tunnel: Any = SimpleNamespace(
        credentials=ClientCredentials(b"10.0.0.1", False, False, None)._replace(**presented),
        params=SimpleNamespace(
            rule_label=rule, backend=SimpleNamespace(configured_backend=SimpleNamespace(pool="app"))
        ),
        cut=lambda: done.append("cut"),
        reroute=lambda: done.append("reroute"),
    )
    access_policy.review_tunnel(tunnel)
    return " and ".join(done) or "keep"


@pytest.mark.parametrize(
    ("options", "presented", "action"),
    [
        ({"from_": ["10.0.0.0/8"]}, {}, "keep"),
        ({"from_": ["192.0.2.0/24"]}, {}, "cut"),
        ({"not_from": ["10.0.0.0/8"]}, {}, "cut"),
        ({"tls": TLS}, {}, "cut"),
        ({"tls": TLS}, {"tls": PROOF}, "keep"),
        ({"tls": TLS}, {"tls": PROOF, "head": HEAD, "target": "app"}, "keep"),
        ({"tls": TLS}, {"target": "app.test"}, "keep"),
        ({"tls": TLS}, {"target": "new.test"}, "reroute"),
        ({"tls": TLS}, {"target": "gone.test"}, "cut"),
        ({}, {"target": "gone.test"}, "keep"),
        ({"pool": "new"}, {}, "reroute"),
        ({"pool": None}, {}, "keep"),
        ({"pool": None, "split": SimpleNamespace(pools=["new", "app"])}, {}, "keep"),
        ({"pool": None, "split": SimpleNamespace(pools=["new"])}, {}, "reroute"),
        ({"protocol": "http"}, {}, "keep"),
        ({"protocol": "http"}, {"head": b"CONNECT a:1 HTTP/1.1\r\nHost: a:1\r\n\r\n"}, "cut"),
    ],
)
def test_a_refused_tunnel_is_cut_and_only_a_room_follows_its_pool(options, presented, action):
    assert review(options, presented, SHARED_RULE) == action
    assert review(options, presented, "") == ("keep" if action == "reroute" else action)


@pytest.mark.parametrize(
    ("has_request", "asked_at", "is_over", "is_ended"),
    [
        (True, 1, False, True),
        (True, 1, True, False),
        (True, 2, False, False),
        (False, 2, True, True),
    ],
)
def test_a_client_is_cut_off_after_the_grace_period_unless_its_request_is_over(
    has_request, asked_at, is_over, is_ended
):
    deadlines, ends = {}, []
    reactor: Any = SimpleNamespace(now=100, schedule=deadlines.__setitem__)
    state: Any = SimpleNamespace(started_at=1, is_over=False)
    farewell = Farewell(reactor, lambda: ends.append("end"), state if has_request else None)
    assert farewell.check_deadline(101) == deadlines[farewell] == 100 + GRACE_S
    assert not ends
    state.started_at, state.is_over = asked_at, is_over
    assert farewell.check_deadline(101 + GRACE_S) is None
    assert bool(ends) == is_ended
    farewell.abort()
    assert ends, "because an internal error lets no refused client stay"
