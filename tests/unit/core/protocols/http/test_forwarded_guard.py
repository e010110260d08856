"""The list of proxies that write `Forwarded` to a listener without `client_header`."""

from meshlb.core.protocols.http.forwarded_guard import (
    FORWARDED,
    PROXIES_MAX,
    QUIET_S,
    REFRESH_S,
    X_FORWARDED_FOR,
    ForwardedGuard,
)

PROXY = b"10.0.0.9"
LISTED = [("web", "10.0.0.9")]


class Process:
    def __init__(self) -> None:
        self.now = 0.0
        self.changes = 0
        self.guard = ForwardedGuard(lambda: self.now, self.count_change)

    def count_change(self) -> None:
        self.changes += 1

    def sees(self, header: bytes, after_s: float = 0.0) -> list[tuple[str, str]]:
        self.now += after_s
        self.guard.observe("web", PROXY, header)
        return self.guard.listed()


def test_a_proxy_stays_listed_until_it_sends_the_other_header_after_a_quiet_time() -> None:
    process = Process()
    assert process.sees(X_FORWARDED_FOR) == []
    assert process.sees(FORWARDED) == LISTED
    assert process.sees(X_FORWARDED_FOR, QUIET_S - 1) == LISTED
    process.now += 365 * 86_400
    assert process.guard.has_any("web", [PROXY])
    assert not process.guard.has_any("other listener", [PROXY])
    assert process.sees(X_FORWARDED_FOR) == []
    assert process.changes == 2


def test_two_proxies_at_one_address_stay_listed_in_a_process_that_sees_only_one() -> None:
    one, other = Process(), Process()
    for _ in range(int(86_400 / REFRESH_S)):
        one.sees(FORWARDED, REFRESH_S)
        other.guard.adopt(one.guard.take_sightings())
        assert other.sees(X_FORWARDED_FOR, REFRESH_S) == LISTED
    assert other.changes == 1


def test_other_processes_hear_only_of_changes() -> None:
    one, other = Process(), Process()
    one.sees(FORWARDED)
    other.guard.adopt(one.guard.take_sightings())
    one.sees(FORWARDED, 1)
    assert (one.guard.take_sightings(), other.guard.listed()) == ([], LISTED)
    one.sees(X_FORWARDED_FOR, QUIET_S)
    other.guard.adopt(one.guard.take_sightings())
    assert other.guard.listed() == []


def test_the_proxies_that_0_10_0_has_seen_write_forwarded_are_listed() -> None:
    guard = Process().guard
    guard.adopt(
        [
            ["web", PROXY, b"forwarded", 86_000.0, 86_000.0, 0.0],
            ["web", b"10.0.0.8", b"x-forwarded-for", 1.0, 1.0, 0.0],
        ]
    )
    assert guard.listed() == LISTED


def test_the_list_is_limited_and_forgets_listeners_that_do_not_need_it() -> None:
    process = Process()
    for number in range(PROXIES_MAX):
        process.guard.observe("other", b"10.1.%d.%d" % divmod(number, 256), FORWARDED)
    assert len(process.sees(FORWARDED)) == PROXIES_MAX
    process.guard.keep_only({"web"})
    assert process.guard.listed() == LISTED
