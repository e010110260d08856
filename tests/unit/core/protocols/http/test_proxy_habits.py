"""Which forwarding header a proxy is believed to write, over days of virtual time."""

import msgpack

from meshlb.core.protocols.http.proxy_habits import (
    DOUBT_S_MAX,
    DOUBT_S_MIN,
    LIFETIME_S,
    ProxyHabits,
)

PROXY = b"10.0.0.9"
XFF, FORWARDED = b"x-forwarded-for", b"forwarded"


class Process:
    def __init__(self, now: float = 0.0) -> None:
        self.now = now
        self.switches: list[str] = []
        self.habits = ProxyHabits(lambda: self.now, self.switches.append)

    def see(self, *headers: bytes) -> None:
        for header in headers:
            self.habits.observe("web", PROXY, header)

    def header_after(self, seconds: float) -> bytes | None:
        self.now += seconds
        return self.habits.header_of("web", PROXY)


def test_a_reconfigured_proxy_is_believed_again_after_a_pause() -> None:
    process = Process()
    process.see(XFF)
    assert process.header_after(0) == XFF
    assert process.habits.header_of("other listener", PROXY) is None
    process.see(FORWARDED)
    assert process.header_after(DOUBT_S_MIN - 1) is None
    assert process.header_after(1) == FORWARDED
    assert process.switches == ["web"]


def test_two_proxies_at_one_address_are_believed_in_neither_header() -> None:
    process = Process()
    process.see(*[XFF, FORWARDED] * 100)
    process.see(*[XFF] * 1000)  # A client tries to teach the header that it wants to forge.
    assert process.header_after(DOUBT_S_MAX - 1) is None
    assert len(process.switches) == 5, "the caches were not left alone"
    assert process.header_after(1) == XFF


def test_old_switches_are_forgiven_and_a_confirmed_habit_stays() -> None:
    process = Process()
    process.see(*[FORWARDED, XFF] * 10)
    for _ in range(3):
        assert process.header_after(LIFETIME_S / 2) == XFF
        process.see(XFF)
    process.see(FORWARDED)
    assert process.header_after(DOUBT_S_MIN) == FORWARDED


def test_a_habit_ends_unless_it_is_confirmed() -> None:
    process = Process()
    process.see(XFF)
    assert process.header_after(LIFETIME_S) is None
    assert process.habits.pack() == []


def test_a_process_with_another_clock_goes_on_with_the_same_doubt() -> None:
    old, new = Process(), Process(now=1e6)
    old.see(XFF, FORWARDED)
    old.now += 2
    new.habits.adopt(msgpack.unpackb(msgpack.packb(old.habits.pack())))
    assert new.header_after(DOUBT_S_MIN - 3) is None
    assert new.header_after(1) == FORWARDED


def test_only_sightings_that_change_something_are_reported() -> None:
    process = Process()
    process.see(XFF, XFF, FORWARDED, XFF)
    assert process.habits.take_sightings() == [("web", PROXY, FORWARDED), ("web", PROXY, XFF)]
    process.see(XFF)
    assert process.habits.take_sightings() == []
