"""Which address or parent a forward proxy uses, while DNS, destinations and parents change."""

import base64

import bcrypt
import pytest
import trio

from meshlb.core.affinity.pins.address_pins import ADDRESSES_POOL, FORWARD_POOL, code_of
from meshlb.core.pins.pin import endpoint_key
from meshlb.upstream.discovery.destination_affinity import (
    ADDRESSES_MAX,
    CLAIMS_BURST,
    DESTINATION_RULE,
    DNS_REUSE_S,
    STEADY_HOLD_S,
    VARYING_HOLD_S,
)
from tests.runtime.proxy.listeners.forward_proxy import (
    ALLOW,
    ESTABLISHED,
    ONE,
    SAME_CODE_AS_ONE,
    TWO,
    Names,
    basic,
    connect,
    forwarding,
    pinned,
    port_of,
    refused,
    tunnel,
    with_parents,
)
from tests.runtime.proxy.messages import head
from tests.runtime.proxy.rig import Rig, eventually


@pytest.mark.parametrize("dns", [[TWO], [SAME_CODE_AS_ONE], []])
async def test_a_process_that_never_got_the_address_follows_the_pin(tmp_path, dns):
    assert code_of(ONE) == code_of(SAME_CODE_AS_ONE)
    async with pinned(tmp_path) as service:
        await service.rig.reload()
        await service.expect(ONE, dns=dns)


@pytest.mark.parametrize("misses", range(1, 5))
async def test_a_pin_that_arrives_between_two_look_ups_is_not_moved(tmp_path, misses):
    async with pinned(tmp_path) as service:
        table = service.rig.table
        (key,) = (key for key, pin in table.pins.items() if pin.pool == FORWARD_POOL)
        look_up, missing = table.look_up, iter(range(misses))
        table.claims.clear()

        def look_up_late(each, now):
            is_late = each == key and not table.claims and next(missing, None) is not None
            return None if is_late else look_up(each, now)

        table.look_up = look_up_late
        service.names.answers["a.test"] = [[TWO]]
        client = await service.rig.exchange(connect(service.rig, "a.test"))
        await client.hear(ESTABLISHED)
        assert table.pins[key].backend == code_of(ONE)
        await service.rig.accept(ONE, talks=False)


async def test_a_pin_does_not_lead_to_an_address_that_is_no_longer_allowed(tmp_path):
    async with pinned(tmp_path) as service:
        await service.rig.reload(("127.0.0.0/8", SAME_CODE_AS_ONE))
        await service.expect(SAME_CODE_AS_ONE, dns=[SAME_CODE_AS_ONE])


async def test_the_pin_to_a_destination_is_not_taken_for_one_to_a_parent(tmp_path):
    async with pinned(tmp_path) as service:
        rig, service.names.answers["parent.test"] = service.rig, [[TWO]]
        await service.rig.reload(
            ("allow =", f'parent = "http://parent.test:{port_of(rig)}"\nallow =')
        )
        await through(rig, TWO, await rig.exchange(connect(rig, "a.test")))


async def test_the_pin_of_an_older_node_gets_its_pieces(tmp_path):
    async with pinned(tmp_path) as service:
        pins = service.rig.table.pins
        for key in [key for key, pin in pins.items() if pin.pool == ADDRESSES_POOL]:
            del pins[key]
        await service.expect(ONE, dns=[TWO])
        await service.rig.reload()
        await service.expect(ONE, dns=[TWO])


async def test_a_tunnel_of_many_hours_keeps_the_whole_address(tmp_path):
    async with pinned(tmp_path) as service:
        (key,) = (key for key, pin in service.rig.table.pins.items() if pin.pool == FORWARD_POOL)
        for _ in range(9):
            service.skip(DESTINATION_RULE.ttl_s / 2)
            service.rig.plane.tunnels.renew_pins(endpoint_key(key), DESTINATION_RULE.ttl_s)
        await service.rig.reload()
        await service.expect(ONE, dns=[TWO])


async def test_a_client_leaves_an_address_that_steady_answers_lack(tmp_path):
    async with pinned(tmp_path) as service:
        for _ in range(4):
            await service.expect(ONE, dns=[TWO])
        service.skip(STEADY_HOLD_S)
        await service.expect(TWO, dns=[TWO])


async def test_varying_answers_have_to_lack_an_address_for_a_day_since_it_was_seen(tmp_path):
    async with pinned(tmp_path) as service:
        for _ in range(2):
            await service.expect(ONE, dns=[ONE])
            for turn in range(60):
                service.skip(VARYING_HOLD_S / 60)
                await service.expect(ONE, dns=[TWO, SAME_CODE_AS_ONE][: 1 + turn % 2])
        service.skip(VARYING_HOLD_S / 60)
        await service.expect(TWO, dns=[TWO])


async def test_requests_on_kept_connections_notice_that_the_name_has_moved(tmp_path):
    async with pinned(tmp_path) as service:
        rig, service.names.answers["a.test"] = service.rig, [[TWO]]
        for skipped_s, ip in ((DNS_REUSE_S, ONE), (DNS_REUSE_S, ONE), (STEADY_HOLD_S, TWO)):
            service.skip(skipped_s)
            client = await rig.exchange(get(rig))
            await (await rig.accept_request(ip)).answer(client, b"", b"Connection: close")


async def test_a_pin_brings_back_an_address_that_was_one_too_many(tmp_path):
    async with pinned(tmp_path) as service:
        for net in range(1, 4):
            await service.expect(ONE, dns=[f"127.0.{net}.{n}" for n in range(1, 200)])
        (backend,) = service.rig.plane._resources.forward_routes["web"].hops.backends()
        assert len(backend.endpoints) == 2 * ADDRESSES_MAX


async def test_an_outage_of_all_addresses_moves_no_client(tmp_path):
    async with pinned(tmp_path) as service:
        rig, service.names.answers["a.test"] = service.rig, [[ONE, TWO]]
        for ip in (ONE, TWO):
            rig.origins[ip].close()
        assert await refused(rig, connect(rig, "a.test")) == 502
        for ip in (ONE, TWO):
            rig.origins[ip].open()
        await service.expect(ONE, dns=[ONE, TWO])


async def test_a_client_with_too_many_destinations_is_served_without_further_pins(tmp_path):
    async with pinned(tmp_path) as service:
        rig, service.names.answers["b.test"] = service.rig, [["127.0.0.1"]]
        claims, later = (
            rig.plane._resources.forward_routes["web"].hops.claim_limit,
            trio.current_time() + 600,
        )
        admitted = sum(claims.admit(b"127.0.0.1", "", later) for _ in range(CLAIMS_BURST + 1))
        assert admitted == CLAIMS_BURST
        assert claims.admit(b"127.0.0.1", "user", later)
        await tunnel(rig, connect(rig, "b.test"))
        assert len(rig.table.pins) == 3
        assert claims.admit(b"127.0.0.1", "", later + 60)
        for days in (1, 2):  # The limit runs by the process's clock, which cannot be skipped.
            claims._limit.age(later + days * 86_400)
        await tunnel(rig, connect(rig, "b.test"))
        assert len(rig.table.pins) == 6


@pytest.mark.parametrize("is_removed", [True, False])
async def test_a_request_that_begins_again_after_a_reload_needs_a_valid_login(tmp_path, is_removed):
    users, hashed = tmp_path / "users", bcrypt.hashpw(b"word", bcrypt.gensalt(4)).decode()
    users.write_text(f"ali:{hashed}\n")
    async with pinned(tmp_path) as service:
        rig, service.names.answers["a.test"] = service.rig, [[ONE], [TWO]]
        await service.rig.reload(("allow =", 'users_file = "users"\nallow ='))
        rig.origins[ONE].close()
        client = await rig.exchange(get(rig)[:-2] + basic(b"ali:word") + b"\r\n\r\n")
        await eventually(lambda: len(rig.table.pins) == 6)
        users.write_text(f"baba:{hashed}\n" + ("" if is_removed else users.read_text()))
        await service.rig.reload(("127.0.0.0/8", TWO))
        if is_removed:
            assert (await client.message()).status == 407
        else:
            await (await rig.accept_request(TWO)).answer(client)


async def test_a_connect_written_by_hand_gets_its_tunnel(tmp_path):
    async with forwarding(tmp_path, Names(), ALLOW) as rig:
        asked = b"\nCONNECT  127.0.0.1:%d/ HTTP/1.0\nHost:\r\n\n" % port_of(rig)
        _, there = await tunnel(rig, asked + b"a\n\nb")
        await there.hear(b"a\n\nb")
        assert await refused(rig, get(rig).replace(b"\r", b"")) == 400


def get(rig: Rig) -> bytes:
    return head(b"GET http://a.test:%d/ HTTP/1.1" % port_of(rig), b"Host: a")


async def through(rig: Rig, parent: str, client):
    """Let `parent` accept the CONNECT of `client`, and return that request."""
    asked = await rig.accept(parent)
    request = await asked.message()
    await asked.say(head(b"HTTP/1.1 200 OK"))
    await client.hear(ESTABLISHED)
    return request


async def test_destinations_have_their_own_parents_or_none(tmp_path):
    options = 'direct = ["near.test:*", "other.example:*"]'
    async with with_parents(tmp_path, of_first=', to = ["a.test:*"]', options=options) as rig:
        request = await through(rig, "first", await rig.exchange(connect(rig, "a.test")))
        assert request["proxy-authorization"] == b"Basic " + base64.b64encode(b"node:word")
        await through(rig, "second", await rig.exchange(connect(rig, "b.test")))
        client = await rig.exchange(get(rig).replace(b"a.test", b"near.test"))
        there = await rig.accept("there")
        request = await there.message()
        assert (request.line, "proxy-authorization" in request) == (b"GET / HTTP/1.1", False)
        await there.answer(client)
        assert await refused(rig, connect(rig, "other.example")) == 403


async def test_an_upload_reaches_the_second_parent_and_the_first_gets_its_place_back(tmp_path):
    async with with_parents(tmp_path) as rig:
        rig.origins["first"].close()
        line = b"POST http://a.test:%d/ HTTP/1.1" % port_of(rig)
        client = await rig.exchange(head(line, b"Host: a", b"Content-Length: 4") + b"body")
        asked = await rig.accept("second")
        request = await asked.message()
        assert (request.body, "proxy-authorization" in request) == (b"body", False)
        await asked.answer(client)
        rig.origins["first"].open()
        await through(rig, "second", await rig.exchange(connect(rig, "a.test")))
        await (await rig.accept("first", talks=False)).ended()  # The probe.
        await through(rig, "first", await rig.exchange(connect(rig, "a.test")))


@pytest.mark.parametrize("fault", ["closes", "silent", "407", "503"])
async def test_a_connect_goes_to_the_next_parent(tmp_path, fault):
    async with with_parents(tmp_path, options='timeouts.idle = "1s"') as rig:
        client = await rig.exchange(connect(rig, "a.test"))
        asked = await rig.accept_request("first")
        if fault == "closes":
            await asked.close()
        elif fault != "silent":
            await asked.say(head(b"HTTP/1.1 %b No" % fault.encode(), b"Content-Length: 0"))
        await through(rig, "second", client)
        then = "first" if fault == "503" else "second"  # The destination may be to blame.
        await through(rig, then, await rig.exchange(connect(rig, "a.test")))


async def test_neither_a_refusal_nor_a_sent_post_goes_to_the_next_parent(tmp_path):
    async with with_parents(tmp_path) as rig:
        client = await rig.exchange(connect(rig, "a.test"))
        await (await rig.accept_request("first")).say(
            head(b"HTTP/1.0 403 No", b"Content-Length: 0")
        )
        assert (await client.message()).status == 403
        client = await rig.exchange(get(rig).replace(b"GET", b"POST"))
        await (await rig.accept_request("first")).close()
        assert (await client.message()).status == 502
        await rig.origins["second"].nobody()


async def test_a_request_does_not_go_direct_when_all_parents_fail(tmp_path):
    async with with_parents(tmp_path, host="unknown.test") as rig:
        client = await rig.exchange(get(rig))
        await (await rig.accept_request("second")).close()
        assert (await client.message()).status == 502
        await rig.origins["there"].nobody()
