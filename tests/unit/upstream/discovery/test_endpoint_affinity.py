"""Which machine of a backend a session has, on nodes that find out by themselves."""

from collections import Counter
from dataclasses import replace

import pytest
import trio

from meshlb.config.schema import BackendSettings
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.room_gate import RoomGate
from meshlb.core.pins.pin import endpoint_key
from meshlb.errors import LockedOutError, SharedKeyError
from meshlb.model import BackendState, PoolName, SessionKey, StickyBy
from meshlb.upstream.backend import (
    NOT_PROBED,
    Backend,
    apply_endpoint_states,
    endpoint_states,
    set_addresses,
)
from meshlb.upstream.discovery.endpoint_affinity import (
    DNS_LAG_MS,
    EndpointChooser,
    best_endpoints,
    endpoint_proposals,
)
from tests.runtime.proxy.rig import DictTable

A, B, C, SIX = "192.0.2.1", "192.0.2.2", "192.0.2.3", "2001:db8::1"
APP = PoolName("app")
RULE = KeyRule(by=StickyBy.HEADER, name="X-S", ttl_s=3600.0)


class Node:
    """What one node knows; `table` may be another node's too."""

    def __init__(self, table: DictTable, *ips: str) -> None:
        place = {"name": "s1", "address": "app.example:80"}
        self.backend = Backend(BackendSettings.model_validate(place))
        self.table = table
        self.chooser = EndpointChooser(APP, table, table.now)
        self.lead(*ips)

    def lead(self, *ips: str, since_ms: int = 0) -> None:
        set_addresses(self.backend, [(ip, since_ms) for ip in sorted(ips)])
        for endpoint in self.backend.endpoints:
            endpoint.reason = ""
            endpoint.set_healthy(True)

    def decision(self, number: int) -> Decision[Backend]:
        key = SessionKey(number.to_bytes(16))
        pin = self.table.look_up(key, self.table.now())
        return Decision(self.backend, RULE, key, pin)

    async def place(self, number: int, *failed: str) -> str:
        endpoints = [e for e in self.backend.endpoints if e.ip in failed]
        found = await self.chooser.find(self.decision(number), endpoints)
        return "" if found is None else found.ip

    async def places(self) -> list[str]:
        return [await self.place(number) for number in range(60)]


@pytest.mark.parametrize("refuses", [False, True])
async def test_nodes_that_cannot_hear_each_other_or_pin_nothing_choose_alike(refuses: bool) -> None:
    one, other = Node(DictTable(), A, B, C), Node(DictTable(), C, B, A)
    one.table.refuses = refuses
    found = await one.places()
    assert found == await other.places()
    assert set(found) == {A, B, C}


async def test_a_room_claims_its_moved_address_once_before_it_follows() -> None:
    one = Node(DictTable(), A, B)
    other = Node(one.table, A, B)
    other.chooser = EndpointChooser(APP, one.table, one.table.now, gate=RoomGate(3.0))
    moved_to = await one.place(1, await one.place(1))
    decision = other.decision(1)
    decision.rule = KeyRule(by=StickyBy.HEADER, name="X-S", ttl_s=3600.0, is_shared=True)
    assert other.chooser.find_now(decision) is None
    assert (await other.chooser.find(decision, ())).ip == moved_to
    assert other.chooser.find_now(decision).ip == moved_to


async def test_only_sessions_of_a_machine_that_is_gone_move() -> None:
    table = DictTable()
    one, other = Node(table, A, B), Node(table, A, B)
    before = await one.places()
    one.lead(A, B, C)
    assert await one.places() == before
    assert await other.places() == before, "a node that has not heard of it yet"
    one.lead(B, C)
    other.lead(B, C)
    after = await one.places()
    assert all(new == old for old, new in zip(before, after, strict=True) if old != A)
    assert A not in after
    assert await other.places() == after


async def test_sessions_of_a_name_with_one_address_take_no_pin_and_stay_when_it_gets_more() -> None:
    table = DictTable()
    node = Node(table, A)
    for number in range(60):
        decision = node.decision(number)
        proposal = node.chooser._proposal(decision, node.backend.endpoints[0], None)
        assert decision.key is not None
        table.pins[decision.key] = table.pin(proposal, 0)
    assert await node.places() == [A] * 60
    assert not table.claims
    set_addresses(node.backend, [(A, 0), (B, int(table.now() * 1_000) + DNS_LAG_MS)])
    for endpoint in node.backend.endpoints:
        endpoint.set_healthy(True)
    assert await node.places() == [A] * 60


async def test_a_machine_that_cannot_be_reached_is_left_for_the_next_one_on_every_node() -> None:
    table = DictTable()
    one, other = Node(table, A, B, C), Node(table, A, B, C)
    first = await one.place(1)
    second = await one.place(1, first)
    assert second not in ("", first)
    assert await other.place(1) == second, "the session has moved"
    assert await one.place(1, A, B, C) == ""


async def test_a_session_is_followed_to_a_machine_that_this_node_has_yet_to_probe() -> None:
    table = DictTable()
    one, other = Node(table, A, B), Node(table, A, B)
    before = await one.places()
    late = next(e for e in other.backend.endpoints if e.ip == A)
    late.reason = NOT_PROBED
    late.set_healthy(False)
    assert await other.places() == before
    late.reason = "connection refused"
    assert await other.places() == [B] * len(before)


async def test_a_session_stays_at_an_ipv6_address_when_ipv4_comes_back() -> None:
    node = Node(DictTable(), A, B, SIX, "2001:db8::2")
    fours = [e for e in node.backend.endpoints if ":" not in e.ip]
    for endpoint in fours:
        endpoint.set_healthy(False)
    before = await node.places()
    for endpoint in fours:
        endpoint.set_healthy(True)
    assert await node.places() == before


async def test_requests_without_a_session_rotate_over_healthy_endpoints() -> None:
    node = Node(DictTable(), A, B, C)
    node.backend.endpoints[1].set_healthy(False)
    found = [node.chooser.find_now(Decision(node.backend)) for _ in range(10)]
    assert Counter(e.ip for e in found if e is not None) == {A: 5, C: 5}


async def test_a_backend_is_up_while_one_endpoint_is_and_reports_the_failed_ones() -> None:
    node = Node(DictTable(), A, B)
    first, second = node.backend.endpoints
    first.reason = "connection refused"
    first.set_healthy(False)
    assert node.backend.accepts_new
    assert node.backend.reason == f"{A}: connection refused"
    second.reason = "answered 500"
    second.set_healthy(False)
    assert node.backend.state is BackendState.DOWN


async def test_ipv4_is_tried_first_and_ipv6_where_that_is_down() -> None:
    node = Node(DictTable(), A, SIX)
    assert [e.ip for e in best_endpoints(node.backend)] == [A]
    assert not node.backend.has_many_endpoints
    node.backend.endpoints[0].set_healthy(False)
    assert [e.ip for e in best_endpoints(node.backend)] == [SIX]


async def test_an_address_whose_pin_code_collides_with_another_is_left_out() -> None:
    node = Node(DictTable(), "10.0.0.5", "10.0.64.5", "10.0.65.5", "fd00::1:5", "fd00::2:5")
    kept = ["10.0.0.5", "10.0.65.5", "fd00::1:5", "fd00::2:5"]
    assert [endpoint.ip for endpoint in node.backend.endpoints] == kept
    assert len({endpoint.code for endpoint in node.backend.endpoints}) == 4


async def test_endpoint_states_can_be_copied_to_a_worker() -> None:
    member, worker = Node(DictTable(), A, B), Node(DictTable())
    member.backend.endpoints[0].set_healthy(False)
    apply_endpoint_states(worker.backend, endpoint_states(member.backend))
    assert endpoint_states(worker.backend) == endpoint_states(member.backend)
    assert [e.ip for e in best_endpoints(worker.backend)] == [B]


async def test_endpoints_share_the_backends_admin_state_and_connection_count() -> None:
    node = Node(DictTable(), A, B)
    endpoint = node.backend.endpoints[0]
    endpoint.enter()
    assert node.backend.connections == 1
    endpoint.leave()
    assert node.backend.connections == 0
    node.backend.set_admin_state(BackendState.MAINTENANCE)
    assert not endpoint.accepts_pinned
    node.backend.set_admin_state(BackendState.UP)
    assert endpoint.accepts_pinned


async def test_a_session_that_an_endpoint_issues_is_pinned_to_that_endpoint() -> None:
    node = Node(DictTable(), A, B, C)
    for number, endpoint in enumerate(node.backend.endpoints * 5):
        decision = node.decision(number)
        proposal = node.chooser._proposal(decision, endpoint, None)
        assert decision.key is not None
        object.__setattr__(proposal, "key", decision.key)
        (also,) = endpoint_proposals([proposal], endpoint)
        assert also.key == endpoint_key(decision.key)
        await node.table.claim(also)
        assert await node.place(number) == endpoint.ip


@pytest.mark.parametrize("first", [0, 7])
async def test_three_processes_send_their_first_requests_to_three_machines(first: int) -> None:
    found = set()
    for place in range(first, first + 3):
        node = Node(DictTable(), A, B, C)
        chooser = EndpointChooser(APP, node.table, node.table.now, lambda place=place: place)
        endpoint = chooser.find_now(Decision(node.backend, None, None, None))
        found.add(endpoint and endpoint.ip)
    assert found == {A, B, C}


async def test_a_session_that_another_node_has_just_moved_is_not_moved_again() -> None:
    table = DictTable()
    one, other = Node(table, A, B, C), Node(table, A, B, C)
    first = await one.place(1)
    third = await one.place(1, first, await one.place(1, first))
    assert await other.place(1, first) == third


async def test_a_pin_from_a_fast_clock_soon_leaves_an_address_that_is_gone() -> None:
    table = DictTable()
    node, now = Node(table, A, B, C), [table.now()]
    node.chooser = EndpointChooser(APP, table, lambda: now[0])
    node.lead(*{A, B, C} - {await node.place(1)})
    ((key, pin),) = table.pins.items()
    table.pins[key] = replace(pin, stamp_ms=2**47)
    for has_moved in (False, True):
        await node.place(1)
        assert (table.pins[key].backend != pin.backend) == has_moved
        now[0] += DNS_LAG_MS / 1_000


async def test_a_shared_key_gets_no_stand_in_for_an_address_that_is_news() -> None:
    table = DictTable()
    await Node(table, A, B).place(0)
    behind = Node(table, C, "192.0.2.4")
    decision = replace(behind.decision(0), rule=replace(RULE, is_shared=True))
    with pytest.raises(SharedKeyError):
        await behind.chooser.find(decision, ())


async def test_without_failover_a_session_leaves_its_address_only_when_dns_drops_it(
    autojump_clock,
) -> None:
    node = Node(DictTable(), A, B)
    ip = await node.place(1)
    (other_ip,) = {A, B} - {ip}
    (endpoint,) = (each for each in node.backend.endpoints if each.ip == ip)
    decision = node.decision(1)
    decision.rule = replace(RULE, fails_over=False)
    with pytest.raises(LockedOutError):
        await node.chooser.find(decision, [endpoint])

    endpoint.set_healthy(False)
    for wait_s in (0, RULE.ttl_s + 1):  # In the grace period, a claim would renew the pin.
        await trio.sleep(wait_s)
        with pytest.raises(LockedOutError):
            await node.chooser.find(decision, ())
    assert len(node.table.claims) == 1

    node.lead(other_ip)
    assert (await node.chooser.find(decision, ())).ip == other_ip


async def test_a_claim_begins_at_the_address_of_the_cookie_that_comes_with_it() -> None:
    node = Node(DictTable(), A, B, C)
    by_claim = KeyRule(by=StickyBy.HEADER, name="Authorization", ttl_s=3600.0, jwt_claim="sub")
    for number, address_of_cookie in enumerate(await node.places()):
        cookie_keys = ((RULE, node.decision(number).key),)
        decision = replace(node.decision(1_000 + number), rule=by_claim, other_keys=cookie_keys)
        assert (await node.chooser.find(decision, ())).ip == address_of_cookie
