"""A forward proxy between clients and destinations that the test plays, and names that it gives."""

import base64
import json
from typing import Any

import bcrypt
import pytest

from meshlb.core.protocols.http2.translation import PREFACE_HEAD
from meshlb.errors import ConfigError
from meshlb.upstream import destinations
from tests.runtime.proxy.listeners.forward_proxy import (
    ESTABLISHED,
    Names,
    basic,
    connect,
    forwarding,
    port_of,
    refused,
    tunnel,
)
from tests.runtime.proxy.messages import head
from tests.runtime.proxy.rig import Rig, eventually
from tests.runtime.proxy.tls import TlsSite
from tests.runtime.proxy.upgrade.successor import move, successor_of
from tests.runtime.proxy.wire import Origin


@pytest.fixture
def names() -> Names:
    """Answers all look-ups of the test."""
    return Names()


async def lines(rig: Rig, folder, count: int) -> list[dict[str, Any]]:
    """The lines of requests, without those at the ends of tunnels."""
    path = folder / "access.log"
    await eventually(lambda: path.read_text().count('"total_ms"') >= count)
    return [json.loads(line) for line in path.read_text().splitlines() if '"total_ms"' in line]


async def test_connect_leads_to_an_allowed_address(tmp_path, names):
    async with forwarding(tmp_path, names, '["127.0.0.1:PORT"]') as rig:
        client, there = await tunnel(rig, connect(rig, "127.0.0.1") + b"early")
        await there.hear(b"early")
        await there.pass_to(client, b"hello")
        await client.fin()
        await there.ended()
        await there.say(b"late")
        await there.close()
        assert await client.rest() == b"late"
        (line,) = await lines(rig, tmp_path, 1)
        place = f"127.0.0.1:{port_of(rig)}"
        assert line["method"] == "CONNECT"
        assert (line["target"], line["status"], line["backend"]) == (place, 200, place)


async def test_a_host_may_be_named_unix(tmp_path, names):
    names.answers["unix"] = [["127.0.0.1"]]
    async with forwarding(tmp_path, names, '["unix:PORT", "127.0.0.1:PORT"]') as rig:
        client, there = await tunnel(rig, connect(rig, "unix"))
        await there.pass_to(client, b"hello")


async def test_a_whole_url_leads_to_its_host_and_says_nothing_of_the_client(tmp_path, names):
    async with forwarding(tmp_path, names, '["127.0.0.1:PORT"]') as rig:
        place = b"127.0.0.1:%d" % port_of(rig)
        fields = (
            b"Host: other",
            b"Via: 1.1 a",
            b"X-Forwarded-For: 9.9.9.9",
            b"Proxy-Connection: x",
        )
        client = await rig.exchange(head(b"GET http://%b/a?b HTTP/1.1" % place, *fields))
        there = await rig.accept("there")
        request = await there.message()
        assert request.line == b"GET /a?b HTTP/1.1"
        assert request["host"] == place
        assert request.all("via") == [b"1.1 a", b"1.1 meshlb"]
        assert request["x-forwarded-for"] == b"9.9.9.9"
        assert {name for name, _ in request.fields} == {b"host", b"via", b"x-forwarded-for"}
        # A redirection goes to the client, whatever it leads to.
        elsewhere = rig.origins["elsewhere"] = Origin()
        location = b"http://127.0.0.1:%d/" % elsewhere.port
        fields = (b"Location: " + location, b"Content-Length: 0")
        await there.say(head(b"HTTP/1.1 302 Found", *fields))
        response = await client.message()
        assert (response["location"], response["via"]) == (location, b"1.1 meshlb")
        await elsewhere.nobody()

        # The next request takes the same two connections.
        await client.say(head(b"GET http://%b HTTP/1.1" % place, b"Host: " + place))
        assert (await there.message()).line == b"GET / HTTP/1.1"
        await there.answer(client, b"x")
        assert (await lines(rig, tmp_path, 2))[0]["target"] == f"http://{place.decode()}/a?b"


async def test_a_websocket_goes_by_a_whole_url(tmp_path, names):
    async with forwarding(tmp_path, names, '["127.0.0.1:PORT"]') as rig:
        asked = head(
            b"GET http://127.0.0.1:%d/ws HTTP/1.1" % port_of(rig),
            b"Host: a",
            b"Connection: Upgrade",
            b"Upgrade: websocket",
            b"Sec-WebSocket-Version: 13",
            b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
        )
        client = await rig.exchange(asked)
        there = await rig.accept("there")
        assert (await there.message())["upgrade"] == b"websocket"
        agreed = (b"Connection: Upgrade", b"Upgrade: websocket", b"Sec-WebSocket-Accept: x")
        await there.say(head(b"HTTP/1.1 101 Switching Protocols", *agreed) + b"frame")
        assert (await client.message()).status == 101
        await client.hear(b"frame")
        await client.pass_to(there, b"back")


async def test_a_forbidden_request_is_refused_with_the_reason_in_the_log(tmp_path, names):
    async with forwarding(tmp_path, names, '["a.test:PORT", "127.0.0.2:PORT"]') as rig:
        port = port_of(rig)
        for request, status in (
            (connect(rig, "127.0.0.1"), 403),
            (connect(rig, "localhost"), 403),
            (connect(rig, "b.test"), 403),
            (b"CONNECT a.test:1 HTTP/1.1\r\n\r\n", 403),
            (b"CONNECT a.test HTTP/1.1\r\n\r\n", 400),
            (b"CONNECT 0x7f000001:%d HTTP/1.1\r\n\r\n" % port, 400),
            (head(b"GET http://127.0.0.1:%d/ HTTP/1.1" % port, b"Host: a.test"), 403),
            (head(b"GET / HTTP/1.1", b"Host: a.test:%d" % port), 400),
            (PREFACE_HEAD, 400),
            (head(b"GET https://a.test:%d/ HTTP/1.1" % port, b"Host: a.test"), 400),
        ):
            assert await refused(rig, request) == status, request
        assert names.asked == []
        told = await lines(rig, tmp_path, 10)
        assert told[0]["reason"] == f"127.0.0.1:{port} is not in allow"
        assert {line["backend"] for line in told} == {None}


NEAR = ["127.0.0.1", "::ffff:127.0.0.1", "0.0.0.0"]
"""All of them lead to the destination of the test. The unit tests have other networks."""


@pytest.mark.parametrize("near", NEAR)
async def test_a_public_name_leads_to_no_address_around_the_proxy(tmp_path, names, near):
    async with forwarding(tmp_path, names, '["a.test:PORT", "*:PORT"]') as rig:
        names.answers["a.test"] = [[near]]
        assert await refused(rig, connect(rig, "a.test")) == 403
        url = b"http://a.test:%d/" % port_of(rig)
        assert await refused(rig, head(b"GET %b HTTP/1.1" % url, b"Host: a")) == 403
        assert (
            "resolves neither to a public address" in (await lines(rig, tmp_path, 2))[0]["reason"]
        )


async def test_an_answer_that_changes_after_the_check_leads_nowhere(tmp_path, names):
    """The address that was checked is the one that is connected to, and each answer is checked."""
    async with forwarding(tmp_path, names, '["a.test:PORT", "127.0.0.1:PORT"]') as rig:
        trap = Origin("127.0.0.9", port_of(rig))
        rig.origins["trap"] = trap
        names.answers["a.test"] = [["127.0.0.1"], ["127.0.0.9"]]
        _, there = await tunnel(rig, connect(rig, "a.test"))
        assert names.asked == ["a.test"]
        assert await refused(rig, connect(rig, "a.test")) == 403
        names.answers["a.test"] = [["127.0.0.9", "127.0.0.1"]]
        await tunnel(rig, connect(rig, "a.test"))
        await trap.nobody()
        await there.silent()


async def test_a_client_keeps_its_address_of_a_destination_as_long_as_it_answers(tmp_path, names):
    places = [f"127.0.0.{number}" for number in range(1, 5)]
    async with forwarding(tmp_path, names, '["a.test:PORT", "127.0.0.0/29:PORT"]') as rig:
        for place in places[1:]:
            rig.origins[place] = Origin(place, port_of(rig))
        rig.origins[places[0]] = rig.origins["there"]
        names.answers["a.test"] = [places, places[::-1], places[2:] + places[:2], places[1:2]]

        async def come_back() -> None:
            client = await rig.exchange(connect(rig, "a.test"))
            await client.hear(ESTABLISHED)
            await client.close()

        for _ in range(6):
            await come_back()
        told = await lines(rig, tmp_path, 6)
        (place,) = {line["backend"] for line in told}
        assert [pin.pool for pin in rig.table.pins.values()].count("@forward") == 1

        # It is gone, and the client goes to another one: for good.
        names.answers["a.test"] = [places]
        rig.origins[place.partition(":")[0]].close()
        for _ in range(3):
            await come_back()
        rig.origins[place.partition(":")[0]].open()
        await come_back()
        (other,) = {line["backend"] for line in (await lines(rig, tmp_path, 10))[6:]}
        assert other != place


async def test_only_users_may_ask_and_nobody_else_learns_their_password(tmp_path, names):
    hashed = bcrypt.hashpw(b"open sesame", bcrypt.gensalt(4)).decode()
    (tmp_path / "users").write_text(f"# of the proxy\nali:{hashed}\n")
    options = 'users_file = "users"'
    async with forwarding(tmp_path, names, '["127.0.0.1:PORT"]', options=options) as rig:
        answer = await rig.response_to(connect(rig, "127.0.0.1"))
        assert (answer.status, answer["proxy-authenticate"][:6]) == (407, b"Basic ")
        for wrong in (b"ali:sesame", b"baba:open sesame", b"ali", b":", b""):
            assert await refused(rig, connect(rig, "127.0.0.1", basic(wrong))) == 407
        assert await refused(rig, connect(rig, "b.test", basic(b"ali:open sesame"))) == 403

        right = basic(b"ali:open sesame")
        for _ in range(2):
            await tunnel(rig, connect(rig, "127.0.0.1", right))
        url = b"http://127.0.0.1:%d/" % port_of(rig)
        client = await rig.exchange(head(b"GET %b HTTP/1.1" % url, b"Host: a", right))
        there = await rig.accept("there")
        assert b"roxy" not in (await there.message()).raw
        await there.answer(client)
        told = await lines(rig, tmp_path, 10)
        assert [line.get("user") for line in told] == [None] * 6 + ["ali"] * 4
        assert "sesame" not in (tmp_path / "access.log").read_text()


async def test_a_parent_proxy_is_asked_in_place_of_the_destination(tmp_path, names):
    parent = Origin()
    (tmp_path / "login").write_text("node:pass word\n")
    options = f'parent = "http://parent.test:{parent.port}"\nparent_credentials_file = "login"\n'
    async with forwarding(tmp_path, names, '["a.test:PORT"]', options=options) as rig:
        rig.origins["parent"] = parent
        names.answers["parent.test"] = [["127.0.0.1"]]
        place = b"a.test:%d" % port_of(rig)
        assert await refused(rig, connect(rig, "b.test")) == 403

        client = await rig.exchange(connect(rig, "a.test") + b"early")
        asked = await rig.accept("parent")
        request = await asked.message()
        assert request.line == b"CONNECT %b HTTP/1.1" % place
        assert request["proxy-authorization"] == b"Basic " + base64.b64encode(b"node:pass word")
        await client.silent()
        await asked.say(head(b"HTTP/1.1 200 OK", b"Content-Length: 0") + b"hello")
        await client.hear(ESTABLISHED + b"hello")
        await asked.hear(b"early")

        client = await rig.exchange(head(b"GET http://%b/x HTTP/1.1" % place, b"Host: a"))
        asked = await rig.accept("parent")
        request = await asked.message()
        assert request.line == b"GET http://%b/x HTTP/1.1" % place
        await asked.answer(client, b"x")

        for status, told in ((403, 403), (407, 502)):
            client = await rig.exchange(connect(rig, "a.test"))
            asked = await rig.accept_request("parent")
            refusal = head(b"HTTP/1.1 %d No" % status, b"Content-Length: 2") + b"no"
            await asked.say(refusal)
            assert (await client.message()).status == told
        assert names.asked == ["parent.test"] * 4


async def test_a_request_that_goes_round_is_refused(tmp_path, names):
    async with forwarding(tmp_path, names, '["127.0.0.1:PORT"]') as rig:
        for times, fields in ((8, 1), (4, 2)):
            via = b"Via: " + b", ".join([b"1.1 meshlb"] * times)
            assert await refused(rig, connect(rig, "127.0.0.1", *[via] * fields)) == 508
        await tunnel(rig, connect(rig, "127.0.0.1", b"Via: 1.1 squid, 1.1 meshlb"))


async def test_a_reload_ends_tunnels_to_where_no_further_request_may_go(tmp_path, names):
    async with forwarding(tmp_path, names, '["127.0.0.1:PORT"]') as rig:
        client, there = await tunnel(rig, connect(rig, "127.0.0.1"))
        url = b"http://127.0.0.1:%d/" % port_of(rig)
        asked = head(b"GET %b HTTP/1.1" % url, b"Host: a")
        waiting = await rig.exchange(asked)
        origin = await rig.accept_request("there")
        await client.pass_to(there, b"still")
        await rig.reload(('["127.0.0.1:', '["a.test:'))
        assert await client.broken() == b""
        assert await there.broken() == b""
        await origin.answer(waiting, b"late")
        assert (await waiting.response_to(asked)).status == 403

        with pytest.raises(ConfigError, match="none: No such file"):
            await rig.reload(("allow =", 'users_file = "none"\nallow ='))


async def test_another_process_goes_on_with_clients_and_tunnels(tmp_path, names):
    async with forwarding(tmp_path, names, '["a.test:PORT", "127.0.0.1:PORT"]') as rig:
        names.answers["a.test"] = [["127.0.0.1"]]
        client, there = await tunnel(rig, connect(rig, "a.test"))
        idle = await rig.client()
        await idle.say(b"CONNECT a.te")
        await eventually(
            lambda: rig.tally.connections == 1 and bool(rig.downstreams[0].partial_request)
        )
        async with successor_of(rig) as successor:
            await eventually(lambda: (move(rig, successor), not rig.plane.tunnels)[1])
            await client.pass_to(there, b"on")
            await idle.say(b"st:%d HTTP/1.1\r\n\r\n" % port_of(rig))
            await idle.hear(ESTABLISHED)
            other = await rig.accept("there", talks=False)
            for wire in (idle, client, there, other):
                await wire.close()
            await successor.settled()


async def test_a_name_that_does_not_resolve_costs_a_502_unless_it_did_a_moment_ago(tmp_path, names):
    async with forwarding(tmp_path, names, '["a.test:PORT", "127.0.0.1:PORT"]') as rig:
        assert await refused(rig, connect(rig, "a.test")) == 502
        names.answers["a.test"] = [["127.0.0.1"]]
        await tunnel(rig, connect(rig, "a.test"))
        del names.answers["a.test"]
        await tunnel(rig, connect(rig, "a.test"))
        told = await lines(rig, tmp_path, 3)
        assert [line["status"] for line in told] == [502, 200, 200]
        assert "a.test cannot be looked up" in told[0]["reason"]


async def test_a_destination_that_has_closed_a_kept_connection_gets_another_one(tmp_path, names):
    async with forwarding(tmp_path, names, '["a.test:PORT", "127.0.0.1:PORT"]') as rig:
        names.answers["a.test"] = [["127.0.0.1"]]
        asked = head(b"GET http://a.test:%d/ HTTP/1.1" % port_of(rig), b"Host: a")
        client = await rig.exchange(asked)
        first = await rig.accept_request("there")
        await first.answer(client)
        await first.close()
        await client.say(asked)
        second = await rig.accept_request("there")
        await second.answer(client, b"again")


async def test_the_destination_used_longest_ago_is_forgotten(tmp_path, names, monkeypatch):
    monkeypatch.setattr(destinations, "DESTINATIONS_MAX", 2)
    async with forwarding(tmp_path, names, '["*.test:PORT", "127.0.0.1:PORT"]') as rig:
        for name in ("a.test", "b.test", "a.test", "c.test"):
            names.answers[name] = [["127.0.0.1"]]
            await tunnel(rig, connect(rig, name))
        known = [
            backend.name for backend in rig.plane._resources.forward_routes["web"].hops.backends()
        ]
        assert known == ["a.test", "c.test"]


async def test_the_way_to_the_proxy_may_be_encrypted(tmp_path, names):
    site = TlsSite(tmp_path)
    async with forwarding(tmp_path, names, '["127.0.0.1:PORT"]', options=site.listener) as rig:
        context = site.trust()
        context.set_alpn_protocols(["h2", "http/1.1"])
        client = await site.client(rig, context=context)
        assert client.stream.tls.selected_alpn_protocol() == "http/1.1"
        await client.say(connect(rig, "127.0.0.1"))
        await client.hear(ESTABLISHED)
        there = await rig.accept("there", talks=False)
        await client.pass_to(there, b"secret")


async def test_a_request_with_no_forwards_left_is_answered_by_the_proxy(tmp_path, names):
    async with forwarding(tmp_path, names, '["127.0.0.1:PORT"]') as rig:
        line = b"OPTIONS http://127.0.0.1:%d/ HTTP/1.1" % port_of(rig)
        recorder = rig.record("there")
        client = await rig.exchange(head(line, b"Host: a", b"Max-Forwards: 0"))
        assert ((await client.message()).status, recorder.requests) == (200, [])
