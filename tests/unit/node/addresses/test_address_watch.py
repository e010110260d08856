"""What operators hear of floating addresses that are wrong."""

import socket
from datetime import UTC, datetime, timedelta
from ipaddress import ip_interface
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.core.addresses.holder import Holding
from meshlb.net.addresses.interfaces import InterfaceAddress
from meshlb.net.addresses.neighbours import NeighbourMachine
from meshlb.node.addresses.address_watch import (
    CHECK_EVERY_S,
    PROBE_EVERY_S,
    WARN_UNHELD_AFTER_S,
    AddressWatch,
)

X, Y = "10.0.0.101", "10.1.0.101"
STRANGER = "02:00:00:00:00:09"


class WatchingNode:
    """The watch of lb-1, beside addresses, interfaces and neighbours that a test sets."""

    def __init__(self) -> None:
        self.holding: dict[str, str | None] = {X: "lb-1", Y: "lb-2"}
        self.held_for_s = 1.0
        self.announced: list[str] = []
        self.claims: list[bool] = []
        self.floating = SimpleNamespace(
            addresses={each: ip_interface(f"{each}/24") for each in (X, Y)},
            holders=lambda: self.holding,
            holdings=lambda: {
                address: name and Holding(name, 0.0, "no node held it")
                for address, name in self.holding.items()
            },
            held_for_s=lambda: dict.fromkeys(self.holding, self.held_for_s),
            announce=self.announced.append,
            blocker="",
            permanent_owners=dict,
            why_cannot_hold=lambda address: "",
            is_held_by_silent_member=lambda address: False,
        )
        index, _ = socket.if_nameindex()[0]
        self.there = [
            InterfaceAddress(index, ip_interface(own)) for own in ("10.0.0.1/24", "10.1.0.1/24")
        ]
        self.away, self.other, self.asked = "", None, []
        self.watch = AddressWatch(
            self.floating,
            name="lb-1",
            interfaces=SimpleNamespace(addresses=lambda: self.there, close=lambda: None),
            why_ineligible=lambda: self.away,
            neighbours=SimpleNamespace(
                probe=self.ask, was_claimed=self.was_claimed, close=lambda: None
            ),
        )

    async def ask(self, address, index):
        self.asked.append(str(address))
        await trio.sleep(1)
        return self.other and NeighbourMachine(self.other, has_address=True, has_lower_mac=False)

    def was_claimed(self, address, index) -> bool:
        return bool(self.claims) and self.claims.pop()

    def why_not(self) -> dict[str, str]:
        return {address: known.why_not for address, known in self.watch.view().items()}


@pytest.fixture
async def rig(nursery):
    made = WatchingNode()
    nursery.start_soon(made.watch.run)
    await trio.sleep(CHECK_EVERY_S / 2)
    return made


async def test_the_view_shows_the_holder_of_an_address_with_time_and_reason(autojump_clock, rig):
    rig.holding[X], rig.held_for_s = None, 3_600.0
    nobodys, held = rig.watch.view().values()
    assert (held.holder, held.why, held.also_at) == ("lb-2", "no node held it", None)
    an_hour_ago = datetime.now(UTC) - timedelta(hours=1)
    assert abs(datetime.fromisoformat(held.since) - an_hour_ago) < timedelta(minutes=10)
    assert (nobodys.holder, nobodys.since) == (None, None)


async def test_operators_see_why_an_address_is_not_here(autojump_clock, rig):
    assert rig.why_not() == {X: "", Y: ""}
    rig.away = "this node is in a minority"
    assert rig.why_not() == {X: "", Y: rig.away}

    rig.holding = {X: "lb-2", Y: "lb-2"}
    name, _ = socket.if_nameindex()[0][::-1]
    with capture_logs() as log:
        rig.there = [rig.there[0], rig.there[1]._replace(is_connected=False)]
        await trio.sleep(2 * CHECK_EVERY_S)
        assert rig.why_not() == {X: rig.away, Y: f"{name} has no link"}
        rig.there = rig.there[:1]
        await trio.sleep(2 * CHECK_EVERY_S)
        assert rig.why_not()[Y] == f"no interface of this machine has a network with {Y}"
        rig.floating.blocker = "this process lacks CAP_NET_RAW"
        await trio.sleep(2 * CHECK_EVERY_S)
        assert rig.why_not() == {X: rig.floating.blocker, Y: rig.floating.blocker}
    told = [(each["addresses"], each["reason"]) for each in log]
    assert told == [
        ([Y], f"{name} has no link"),
        ([Y], f"no interface of this machine has a network with {Y}"),
        ([X, Y], rig.floating.blocker),
    ]


async def test_the_log_tells_once_of_an_address_that_no_node_has(autojump_clock, rig):
    with capture_logs() as log:
        rig.holding, rig.away = {X: None, Y: "lb-2"}, "this node is in a minority"
        await trio.sleep(WARN_UNHELD_AFTER_S / 2)
        assert log == []
        await trio.sleep(5 * WARN_UNHELD_AFTER_S)
    assert [(each["address"], each["not_here"]) for each in log] == [(X, rig.away)]


async def test_an_address_conflict_is_shown_until_the_other_machine_is_gone(autojump_clock, rig):
    await trio.sleep(PROBE_EVERY_S / 2)
    assert (rig.asked, rig.watch.view()[X].also_at) == ([X], None)
    rig.other = STRANGER
    with capture_logs() as log:
        await trio.sleep(3 * PROBE_EVERY_S)
        assert rig.watch.view()[X].also_at == STRANGER
        assert [(each["log_level"], each["at"]) for each in log] == [("error", STRANGER)]
        rig.other = None
        await trio.sleep(2 * PROBE_EVERY_S)
    assert rig.watch.view()[X].also_at is None
    assert len(log) == 2


async def test_replies_for_a_few_seconds_are_not_a_conflict(autojump_clock, rig):
    await trio.sleep(PROBE_EVERY_S / 2)
    rig.other = STRANGER
    with capture_logs() as log:
        await trio.sleep(PROBE_EVERY_S / 2 + 2 * CHECK_EVERY_S)
        assert len(rig.asked) >= 2
        rig.other = None
        await trio.sleep(2 * PROBE_EVERY_S)
    assert (log, rig.watch.conflicts) == ([], {})
    assert len(rig.asked) > 3


async def test_a_conflict_is_cleared_when_the_address_moves_to_another_node(autojump_clock, rig):
    rig.other = STRANGER
    await trio.sleep(2 * PROBE_EVERY_S)
    rig.holding = {X: "lb-2", Y: "lb-2"}
    assert rig.watch.view()[X].also_at is None
    await trio.sleep(2 * CHECK_EVERY_S)
    assert rig.watch.conflicts == {}


@pytest.mark.parametrize("lasts_s", [0, 5, 3 * PROBE_EVERY_S])
async def test_an_address_is_announced_again_when_a_conflict_ends(autojump_clock, rig, lasts_s):
    await trio.sleep(PROBE_EVERY_S / 4)
    rig.other = STRANGER
    rig.claims.append(True)
    await trio.sleep(lasts_s)
    assert rig.announced == []
    rig.other = None
    await trio.sleep(2 * CHECK_EVERY_S)
    assert set(rig.announced) == {X}
