"""The pins of open tunnels, over days of simulated time and at the lifetimes that sites use."""

from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from meshlb.config.schema import BackendSettings
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.pins.pin import Pin, touched
from meshlb.model import SessionKey, StickyBy
from meshlb.net.stream import ReactorStream
from meshlb.tunnel.registry import Tunnels
from meshlb.upstream.backend import Backend
from tests.fakes.pins import a_key, a_pin
from tests.runtime.proxy.tunnels.rig import TunnelRig, running, tcp_pair
from tests.unit.core.affinity.chooser import FakePool

HOUR_S = 3_600.0
DAY_S = 24 * HOUR_S
TTLS_S = (60.0, 1_200.0, 1_800.0, 5 * HOUR_S, DAY_S, 7 * DAY_S)


def rule_with(ttl_s: float) -> KeyRule:
    return KeyRule(StickyBy.SOURCE_IP, "", ttl_s)


class Session:
    """A tunnel, and a stick table that has only its pin."""

    def __init__(self, rig: TunnelRig, rule: KeyRule) -> None:
        self._reactor = rig.reactor
        self.now = rig.reactor.now
        # The worst case: an earlier use is just too recent for this client's to be recorded.
        self.pin = a_pin(expires_at=self.now + rule.quiet_s + 0.001)
        self.write_count = 0
        self.pool = None
        self.tunnels = Tunnels(
            rig.reactor, rig.counters, self, lambda: self.now, lambda name: self.pool
        )
        self._outer, inner = zip(tcp_pair(), tcp_pair(), strict=True)
        backend = Backend(BackendSettings(name="s1", address="127.0.0.1:1"))
        backend.enter()
        streams = [ReactorStream(rig.reactor, sock) for sock in inner]
        for stream in streams:
            stream.open(0)
        decision = Decision(backend, rule, a_key(), self.pin)
        self.tunnels.start(
            *streams, backend, decision, idle_s=1e9, is_websocket=False, listener=rig
        )

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        return self.pin if key == a_key() and self.pin.is_live(now) else None

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        if (extended := touched(pin, ttl_s, self.now)) is not None:
            self.pin = extended
            self.write_count += 1

    def run_next_check(self) -> Pin:
        """Advance to the tunnel's next check, and return the pin as it was just before it."""
        before = self.pin
        self.now = self._reactor.deadlines.next_at
        self._reactor.deadlines.expire(self.now)
        return before

    def close(self) -> None:
        self.tunnels.cut_all()
        for sock in self._outer:
            sock.close()


@pytest.fixture
async def rig() -> AsyncIterator[TunnelRig]:
    async with running() as rig:
        yield rig


@pytest.mark.parametrize("ttl_s", TTLS_S)
async def test_a_pin_lasts_for_its_ttl_whenever_its_tunnel_ends(rig: TunnelRig, ttl_s: float):
    rule = rule_with(ttl_s)
    session = Session(rig, rule)
    ends_at = session.now + min(2 * ttl_s, DAY_S)
    while session.now < ends_at:
        before = session.run_next_check()
        assert before.expires_at + rule.grace_s - session.now >= ttl_s
        overstay_s = session.pin.expires_at + rule.grace_s - session.now - ttl_s
        assert overstay_s <= min(ttl_s / 4, HOUR_S) + 0.001
    session.close()


async def test_a_tunnel_with_a_long_ttl_writes_its_pin_once_an_hour(rig: TunnelRig):
    session = Session(rig, rule_with(DAY_S))
    ends_at = session.now + DAY_S
    while session.now < ends_at:
        session.run_next_check()
    assert 24 <= session.write_count <= 26
    session.close()


@pytest.mark.parametrize(("old_s", "new_s"), [(60.0, DAY_S), (HOUR_S, DAY_S), (DAY_S, 60.0)])
async def test_an_open_tunnel_follows_a_longer_ttl_and_survives_a_shorter_one(
    rig: TunnelRig, old_s: float, new_s: float
):
    session = Session(rig, rule_with(old_s))
    pool = SimpleNamespace(chooser=FakePool(rule_with(new_s)).chooser)
    session.pool = pool
    ends_at = session.now + 2 * old_s
    while session.now < ends_at:
        assert session.run_next_check().is_live(session.now)
    assert session.pin.expires_at + rule_with(new_s).grace_s - session.now >= new_s
    session.close()
