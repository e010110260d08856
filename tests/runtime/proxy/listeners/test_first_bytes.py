"""TCP clients that are pinned by a key in their first bytes."""

import gc
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from meshlb.core.protocols.first_bytes import FIRST_BYTES_MAX
from meshlb.model import KeySource
from meshlb.net.stream import ADDRESS_MOVE_IDLE_S
from meshlb.proxy.listeners.first_bytes import FirstBytesHandshake, WaitOutcome
from tests.fakes.first_packets import mqtt_connect, rdp_request, user_property
from tests.runtime.proxy.listeners.proxy_headers import EXPECTS_PROXY
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import LOGGED, Rig, eventually, log_lines, tcp
from tests.runtime.proxy.tls import NAME, TlsSite, pair
from tests.runtime.proxy.tunnels.opening import goes_on
from tests.runtime.proxy.wire import Origin, Wire

RULES = '{ by = "mqtt" }, { by = "rdp", ignore_case = true }, { by = "source-ip" }'
STICKY = f"sticky = [{RULES}]"
CONNECT = mqtt_connect("meter-7", password=b"open-sesame")
BEFORE_KEY = CONNECT.index(b"meter-7")
PROXY_HEADER = b"PROXY TCP4 192.0.2.%d 192.0.2.255 40000 1883\r\n"


def brokers(folder: Path, *names: str, sticky: str = STICKY, **settings: Any):
    return tcp(folder, *names, sticky=sticky, **settings)


def requiring_certificates(site: TlsSite) -> str:
    return f'tls = {{ {pair(site.files)}, client_ca = "{site.authority.ca}" }}'


def pin_sources(rig: Rig) -> list[KeySource]:
    """Return the source of each pin; a key from the first bytes is recorded as `HEADER`."""
    return [pin.by for pin in rig.table.pins.values()]


async def served(rig: Rig, sent: bytes, name: str = "s1") -> tuple[Wire, Wire]:
    """Return a new client that has sent these bytes, and the backend that has received them."""
    client = await rig.exchange(sent)
    backend = await rig.accept(name)
    await backend.hear(sent)
    return client, backend


async def waiting(rig: Rig, before: bytes = b"") -> Wire:
    """Return a new client that has sent its CONNECT up to the key, and waits at the node."""
    client = await rig.exchange(before + CONNECT[:BEFORE_KEY])
    await eventually(lambda: any(type(each) is FirstBytesHandshake for each in rig.downstreams))
    return client


async def test_clients_of_one_address_keep_the_backends_of_their_keys(tmp_path):
    async with brokers(tmp_path, "s1", "s2") as rig:
        for level in (3, 4, 5):
            await served(rig, mqtt_connect("meter-1", level), "s1")
            await served(rig, mqtt_connect("meter-2", level), "s2")
        assert pin_sources(rig) == [KeySource.HEADER] * 2
        assert rig.tally.connection_keys == {WaitOutcome.FOUND: 6}


async def test_a_key_wins_over_the_cached_pin_of_its_address(tmp_path):
    async with brokers(tmp_path, "s1", "s2") as rig:
        for user in ("Ann", "ann", "ANN"):
            await served(rig, rdp_request(), "s1")
            await served(rig, rdp_request(user), "s2")
        assert pin_sources(rig) == [KeySource.SOURCE_IP, KeySource.HEADER]


async def test_a_device_and_a_user_of_the_same_name_have_two_pins(tmp_path):
    async with brokers(tmp_path, "s1", "s2") as rig:
        await served(rig, mqtt_connect("ann"), "s1")
        await served(rig, rdp_request("ann"), "s2")
        assert len(rig.table.pins) == 2


async def test_a_packet_in_single_bytes_arrives_whole_and_is_logged_without_its_content(tmp_path):
    async with brokers(tmp_path, listener=LOGGED) as rig:
        client = await rig.client()
        await client.dribble(CONNECT)
        await (await rig.accept()).hear(CONNECT)
        assert pin_sources(rig) == [KeySource.HEADER]
        await rig.leave()
        await eventually(lambda: bool(log_lines(tmp_path)))
    (line,) = log_lines(tmp_path)
    assert line["received_bytes"] == len(CONNECT)
    assert "meter-7" not in str(line)


@pytest.mark.parametrize(
    ("sent", "outcome"),
    [
        (mqtt_connect(""), WaitOutcome.ABSENT),
        (b"GET / HTTP/1.0\r\n\r\n", WaitOutcome.ABSENT),
        (mqtt_connect("m", 5, properties=user_property(2 * FIRST_BYTES_MAX)), WaitOutcome.TOO_FAR),
    ],
    ids=["an empty id", "another protocol", "a key beyond the limit"],
)
async def test_the_next_rule_decides_on_a_client_without_a_key(tmp_path, sent, outcome):
    async with brokers(tmp_path) as rig:
        assert await goes_on(*await served(rig, sent))
        assert pin_sources(rig) == [KeySource.SOURCE_IP]
        assert rig.tally.connection_keys == {outcome: 1}


@pytest.mark.parametrize("sent", [b"", CONNECT[:BEFORE_KEY]], ids=["nothing", "a part"])
async def test_the_next_rule_decides_after_the_time_for_a_head(tmp_path, unhurried, sent):
    async with brokers(tmp_path, listener='timeouts = { head = "100ms", idle = "1d" }') as rig:
        client = await rig.exchange(sent)
        await eventually(lambda: rig.tally.connection_keys == {WaitOutcome.TIMED_OUT: 1})
        await client.say(CONNECT[len(sent) :])
        await (await rig.accept()).hear(CONNECT)
        assert pin_sources(rig) == [KeySource.SOURCE_IP]


@pytest.mark.parametrize("rules", ["", '{ by = "source-ip" }, { by = "mqtt" }'])
async def test_the_server_of_another_pool_may_speak_first(tmp_path, rules):
    async with brokers(tmp_path, sticky=f"sticky = [{rules}]") as rig:
        await rig.origins["s1"].skip_probes()
        client = await rig.client()
        await (await rig.accept(talks=False)).pass_to(client, b"220 ready\r\n")
        assert not rig.tally.connection_keys


async def test_a_client_that_leaves_before_its_key_gets_no_pin(tmp_path):
    async with brokers(tmp_path) as rig:
        (await rig.client()).close_now()  # A check of the port is not counted.
        await eventually(lambda: rig.tally.accepted == 1)
        await rig.settled()
        for leave in (Wire.close_now, Wire.reset):
            leave(await waiting(rig))
            await rig.settled()
        assert rig.tally.connection_keys == {WaitOutcome.BROKEN_OFF: 2}
        assert not rig.table.pins


async def test_a_client_that_half_closes_after_its_key_gets_its_answer(tmp_path):
    async with brokers(tmp_path) as rig:
        for _ in ("new", "known"):
            client = await rig.exchange(CONNECT + b"more")
            await client.fin()
            backend = await rig.accept()
            assert await backend.rest() == CONNECT + b"more"
            await backend.pass_to(client, b"answer")


async def test_the_first_bytes_reach_the_next_backend_if_one_refuses(tmp_path):
    async with brokers(tmp_path, "s1", "s2") as rig:
        rig.origins["s1"].close()
        assert await goes_on(*await served(rig, CONNECT, "s2"))


async def test_a_key_is_found_after_a_proxy_header_and_terminated_tls(tmp_path, site):
    listener = f"{EXPECTS_PROXY}\n{site.listener}"
    async with brokers(tmp_path, "s1", "s2", listener=listener) as rig:
        packet = mqtt_connect("meter-7", password=b"p" * 3 * FIRST_BYTES_MAX)
        for host in (1, 2):
            raw = await rig.exchange(PROXY_HEADER % host)
            stream = trio.SSLStream(raw.stream, site.trust(), server_hostname=NAME)
            await stream.send_all(packet[:5])
            await stream.send_all(packet[5:])
            await (await rig.accept("s1")).hear(packet)
        assert pin_sources(rig) == [KeySource.HEADER]


async def test_a_proxy_header_and_a_key_may_come_in_one_segment(tmp_path):
    async with brokers(tmp_path, "s1", "s2", listener=EXPECTS_PROXY) as rig:
        for host in (1, 2):
            await rig.exchange(PROXY_HEADER % host + CONNECT)
            await (await rig.accept("s1")).hear(CONNECT)
        assert pin_sources(rig) == [KeySource.HEADER]


async def test_an_earlier_rule_by_certificate_still_decides(tmp_path, site):
    listener = requiring_certificates(site)
    sticky = 'sticky = [{ by = "certificate" }, { by = "mqtt" }]'
    files = site.authority.sign("meter")
    context = site.trust()
    context.load_cert_chain(files.cert, files.key)
    async with brokers(tmp_path, "s1", "s2", listener=listener, sticky=sticky) as rig:
        for packet in (mqtt_connect("meter-1"), mqtt_connect("meter-2")):
            await (await site.client(rig, context=context)).say(packet)
            await (await rig.accept("s1")).hear(packet)
        assert len(rig.table.pins) == 1


async def test_a_split_keeps_a_key_in_one_pool(tmp_path):
    async with brokers(tmp_path) as rig:
        rig.origins["s2"] = canary = Origin()
        backend = f'backend = [{{ name = "s2", address = "127.0.0.1:{canary.port}" }}]'
        pool = f"\n[pool.canary]\n{STICKY}\n{backend}\n"
        await rig.reload(('pool = "app"', "split = { app = 0, canary = 1 }"), more=pool)
        await served(rig, mqtt_connect("meter-1"), "s2")
        await rig.reload(("app = 0, canary = 1", "app = 1000, canary = 1"))
        await served(rig, mqtt_connect("meter-1"), "s2")
        assert set(pin_sources(rig)) == {KeySource.HEADER}


async def test_http_requests_skip_these_rules(tmp_path):
    async with brokers(tmp_path, "s1", "s2") as rig:
        await rig.reload(('protocol = "tcp"', 'protocol = "http"'))
        client, backend = await rig.answered(get(), b"first")
        await client.ask(backend, get())
        assert pin_sources(rig) == [KeySource.SOURCE_IP]


def buffers_of_product() -> Iterator[bytes | bytearray]:
    """Yield the bytes that objects of meshlb hold in their attributes."""
    for holder in gc.get_objects():
        if str(type(holder).__module__).startswith("meshlb"):
            held = [*gc.get_referents(holder), *getattr(holder, "__dict__", {}).values()]
            yield from (each for each in held if isinstance(each, bytes | bytearray))


async def test_an_open_tunnel_keeps_neither_the_password_nor_the_id(tmp_path):
    # The objects of other tests' clients may not have been collected yet, so the id is unique.
    unique_id = secrets.token_hex(4)[:7].encode()
    packet = CONNECT.replace(b"meter-7", unique_id)
    async with brokers(tmp_path, listener=LOGGED) as rig:
        client = await waiting(rig)
        await eventually(lambda: CONNECT[:BEFORE_KEY] in buffers_of_product())
        await client.say(packet[BEFORE_KEY:])
        backend = await rig.accept()
        await backend.hear(packet)
        assert await goes_on(client, backend)
        assert not [each for each in buffers_of_product() if unique_id in each]


async def test_stalled_clients_make_room_at_a_full_listener(tmp_path, unhurried):
    listener = 'max_connections = 4\ntimeouts = { head = "10m" }'
    async with brokers(tmp_path, listener=listener) as rig:
        stalled = [await rig.exchange(CONNECT[:BEFORE_KEY]) for _ in range(4)]
        await eventually(lambda: rig.tally.connections == 4)
        await served(rig, CONNECT)
        await stalled[0].gone()
        assert rig.tally.connection_keys == {WaitOutcome.CROWDED_OUT: 1, WaitOutcome.FOUND: 1}


async def test_a_client_that_waits_over_a_reload_follows_the_new_settings(tmp_path):
    async with brokers(tmp_path) as rig:
        client = await waiting(rig)
        first = rig.backend_config("s1")
        await rig.reload((first, ""), more=rig.add_backend("s2"))
        await client.say(CONNECT[BEFORE_KEY:])
        await (await rig.accept("s2")).hear(CONNECT)
        assert pin_sources(rig) == [KeySource.HEADER]


async def test_a_reload_adds_and_removes_the_rule(tmp_path):
    async with brokers(tmp_path, "s1", "s2", sticky='sticky = [{ by = "source-ip" }]') as rig:
        for _ in range(2):
            await served(rig, CONNECT, "s1")
        await rig.reload(('{ by = "source-ip" }', RULES))
        await served(rig, CONNECT, "s2")
        client = await waiting(rig)
        await rig.reload((RULES, '{ by = "source-ip" }'))
        await client.say(CONNECT[BEFORE_KEY:])
        await (await rig.accept("s1")).hear(CONNECT)
        await served(rig, CONNECT, "s1")
        assert pin_sources(rig) == [KeySource.SOURCE_IP, KeySource.HEADER]


@pytest.mark.parametrize("change", ["not_from", "proxy_protocol", "client_ca"])
async def test_a_waiting_client_that_a_reload_refuses_reaches_no_backend(tmp_path, site, change):
    changes = {
        "not_from": ("# more", 'not_from = ["192.0.2.1"]'),
        "proxy_protocol": (EXPECTS_PROXY, ""),
        "client_ca": ("# more", requiring_certificates(site)),
    }
    async with brokers(tmp_path, listener=f"{EXPECTS_PROXY}\n# more") as rig:
        client = await waiting(rig, PROXY_HEADER % 1)
        await rig.reload(changes[change])
        await client.say_in_vain(CONNECT[BEFORE_KEY:])
        await client.gone()
        assert not rig.table.claims


async def test_a_client_that_has_connected_before_a_drain_is_served(tmp_path):
    async with brokers(tmp_path) as rig:
        client = await waiting(rig)
        rig.plane.stream_listeners[0].drain()
        await client.say(CONNECT[BEFORE_KEY:])
        await (await rig.accept()).hear(CONNECT)
        assert pin_sources(rig) == [KeySource.HEADER]


async def test_a_silent_client_does_not_delay_the_move_of_an_address(tmp_path, unhurried):
    async with brokers(tmp_path, listener='timeouts = { head = "10m" }') as rig:
        client = await waiting(rig)
        await trio.sleep(2 * ADDRESS_MOVE_IDLE_S)
        await rig.plane.clients.drain_at(["127.0.0.1"])
        await client.gone()
        assert not rig.tally.connection_keys
