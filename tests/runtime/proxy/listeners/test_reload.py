"""Other settings while clients are connected: what stays, what drains, and from when on."""

import re

import pytest
import trio

from meshlb.config.loader import load
from meshlb.errors import ConfigError
from meshlb.model import Address, BackendState, PoolName
from tests.descriptors import descriptors_left
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import get, ok, post
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import BY_HEADER, KEYED
from tests.runtime.proxy.tunnels.opening import RFC_WEBSOCKET
from tests.runtime.proxy.wire import Origin


async def refuses(address: Address) -> None:
    with trio.socket.socket() as sock, pytest.raises(ConnectionRefusedError):
        await sock.connect((address.host, address.port))


async def test_nothing_that_is_open_notices_a_reload_that_changes_nothing(rig: Rig):
    client, backend = await rig.asked()
    before = rig.backend()
    for _ in range(3):
        await rig.reload()
    await backend.answer(client, b"late")
    assert rig.backend() is before
    await client.ask(backend, get())
    await backend.answer(client, b"again")


async def test_a_new_backend_is_probed_before_it_serves_and_serves_at_once_if_it_is_well(rig: Rig):
    well, ill = rig.add_backend("s2"), rig.add_backend("s3")
    rig.origins["s3"].close()
    await rig.reload(more=well + ill)
    assert rig.backend("s2").state is BackendState.UP
    assert rig.backend("s3").state is BackendState.DOWN
    client = await rig.exchange(get())
    backend = await rig.accept_request("s1")
    await backend.answer(client)
    other = await rig.exchange(get())
    backend = await rig.accept_request("s2")
    await backend.answer(other)


async def test_a_removed_backend_finishes_its_requests_and_gets_no_new_ones(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        client = await rig.exchange(get(b"/", KEYED))
        old = await rig.accept_request("s1")
        await rig.reload((rig.backend_config("s1"), ""))
        await old.answer(client, b"from s1")
        await old.gone()
        await client.say(get(b"/", KEYED))
        new = await rig.accept_request("s2")
        await new.answer(client, b"from s2")


async def test_idle_connections_to_a_removed_backend_are_closed_and_to_others_are_kept(tmp_path):
    async with scripted(tmp_path, "s1", "s2") as rig:
        kept = {}
        for name in ("s1", "s2"):
            client = await rig.exchange(get())
            kept[name] = await rig.accept(name)
            await kept[name].message()
            await kept[name].say(ok())
            await client.message()
        await rig.reload((rig.backend_config("s1"), ""))
        await kept["s1"].gone()
        await client.say(get())
        await kept["s2"].message()
        await kept["s2"].say(ok())
        await client.message()


async def test_a_backend_under_a_new_address_is_another_one(rig: Rig):
    client = await rig.exchange(get())
    old = await rig.accept_request("s1")
    elsewhere = Origin()
    await rig.reload((f":{rig.origins['s1'].port}", f":{elsewhere.port}"))
    rig.origins["s1 elsewhere"] = elsewhere
    await old.answer(client, b"old")
    await client.say(get())
    new = await rig.accept_request("s1 elsewhere")
    await new.answer(client, b"new")


async def test_a_backend_that_a_reload_keeps_also_keeps_its_state(tmp_path):
    async with scripted(tmp_path, "s1", "s2") as rig:
        rig.backend("s1").set_admin_state(BackendState.DRAINING)
        rig.backend("s2").set_healthy(False)
        before = rig.backend("s1")
        await rig.reload(
            (rig.backend_config("s1"), rig.backend_config("s1") + "\nweight = 7"),
            ('interval = "10m"', 'interval = "9m"\nfall = 9'),
        )
        assert rig.backend("s1") is before
        assert rig.backend("s1").weight == 7
        assert rig.backend("s1").state is BackendState.DRAINING


async def test_a_backend_becomes_a_backup_and_the_first_again_without_losing_a_connection(tmp_path):
    async with scripted(tmp_path, "s1", "s2") as rig:
        client = await rig.exchange(get())
        old = await rig.accept_request("s1")
        s1, s2 = rig.backend_config("s1"), rig.backend_config("s2")
        behind = '\nzone = "west"\nbackup = 2'
        for change, first in (((s1, s1 + behind), "s2"), ((s2, s2 + "\nbackup = 3"), "s1")):
            await rig.reload(change)
            for _ in range(2):
                other = await rig.exchange(get())
                backend = await rig.accept_request(first)
                await backend.answer(other, b"", b"Connection: close")
        await old.answer(client, b"old")


async def test_other_health_checks_begin_at_once(tmp_path):
    async with scripted(tmp_path, health='interval = "10m"') as rig:
        await rig.reload(('interval = "10m"', 'interval = "50ms"\nfall = 1\ntimeout = "200ms"'))
        assert rig.backend().state is BackendState.UP
        rig.origins["s1"].close()
        await eventually(lambda: rig.backend().state is BackendState.DOWN)
        assert rig.backend().state is BackendState.DOWN


async def test_a_listener_that_moves_keeps_its_clients_and_answers_at_the_new_address(rig: Rig):
    busy, backend = await rig.asked(get())
    old = rig.address
    waiting = rig.connect_now()
    await rig.reload(("127.0.0.1:0", "127.0.0.2:0"))
    assert rig.address.host == "127.0.0.2"
    await backend.answer(busy)
    for client in (busy, waiting, await rig.client()):
        await client.ask(backend, get())
        await backend.answer(client, b"here")
    await refuses(old)


async def test_a_removed_listener_lets_its_clients_end_and_refuses_others(rig: Rig):
    address = rig.address
    idle = await rig.client()
    busy, backend = await rig.asked(get())
    await eventually(lambda: rig.tally.connections == 2)
    await rig.reload(('name = "web"', 'name = "other"'))
    await idle.ended()
    await backend.say(ok(b"last"))
    answer = await busy.message()
    assert (answer.body, answer["connection"]) == (b"last", b"close")
    await busy.ended()
    assert list(rig.plane.addresses) == ["other"]
    await refuses(address)
    busy.close_now()
    await eventually(lambda: not rig.tally.connections)
    await rig.reload()
    assert list(rig.plane.stats.counters.listeners) == ["other"]
    rig.plane.stats.counters.listeners["web"] = rig.plane.stats.counters.listeners["other"]


async def test_two_listeners_can_swap_their_addresses_and_a_renamed_one_keeps_its_own(rig: Rig):
    second = '\n[[listener]]\nname = "two"\nbind = "127.0.0.3:0"\npool = "app"\n'
    await rig.reload(more=second)
    one, two = rig.plane.addresses["web"], rig.plane.addresses["two"]
    await rig.reload(("127.0.0.1:0", str(one)), ("127.0.0.3:0", str(two)))
    await rig.reload((f'"{one}"', '"swap"'), (f'"{two}"', f'"{one}"'), ('"swap"', f'"{two}"'))
    assert rig.plane.addresses == {"web": two, "two": one}
    sockets = {sock.getsockname()[0] for sock in rig.plane.sockets.values()}
    await rig.reload(('name = "two"', 'name = "three"'))
    assert rig.plane.addresses == {"web": two, "three": one}
    assert {sock.getsockname()[0] for sock in rig.plane.sockets.values()} == sockets
    for address in (one, two):
        stream = await trio.open_tcp_stream(address.host, address.port)
        await stream.aclose()


async def test_an_address_in_use_is_a_fault_and_changes_nothing(rig: Rig):
    before = rig.plane.sockets, dict(rig.plane.pools)
    taken = rig.origins["s1"].port
    second = f'\n[[listener]]\nname = "two"\nbind = "127.0.0.1:{taken}"\npool = "app"\n'
    third = '\n[[listener]]\nname = "three"\nbind = "192.0.2.1:80"\npool = "app"\n'
    with pytest.raises(ConfigError) as caught:
        await rig.reload(more=second + third)
    assert [fault.partition(":")[0] for fault in caught.value.faults] == [
        "listener.two.bind",
        "listener.three.bind",
    ]
    assert (rig.plane.sockets, dict(rig.plane.pools)) == before


async def test_other_rules_hold_from_the_next_request_on(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        client = await rig.exchange(get(b"/", KEYED))
        backend = await rig.accept_request("s1")
        await rig.reload(('name = "X-Key"', 'name = "X-Other"'))
        await backend.answer(client)
        await client.say(get(b"/", b"X-Other: o"))
        backend = await rig.accept_request("s2")
        await backend.answer(client)
        assert len({proposal.key for proposal in rig.table.claims}) == 2


async def test_a_request_that_is_being_decided_stays_with_the_pool_it_began_with(
    tmp_path, unhurried
):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        rig.table.answers = trio.Event()
        client = await rig.exchange(get(b"/", KEYED))
        await eventually(lambda: bool(rig.table.claims))
        other = rig.origins["t1"] = Origin()
        pool = f'\n[pool.two]\nbackend = [{{ name = "t1", address = "127.0.0.1:{other.port}" }}]\n'
        await rig.reload(('pool = "app"', 'pool = "two"'), more=pool)
        rig.origins["s1"].close()
        rig.table.answers.set()
        backend = await rig.accept_request("s2")
        await backend.answer(client, b"app")
        await client.say(get())
        backend = await rig.accept_request("t1")
        await backend.answer(client, b"two")


@pytest.mark.parametrize(
    "asked", [post(b"body", KEYED), get(b"/", KEYED, *RFC_WEBSOCKET)], ids=["", "ws"]
)
async def test_a_request_that_nobody_is_left_for_goes_to_the_backends_of_today(tmp_path, asked):
    async with scripted(tmp_path, sticky=BY_HEADER) as rig:
        rig.table.answers = trio.Event()
        rig.origins["s1"].close()
        other = rig.origins["t1"] = Origin()
        text = rig.config.read_text().replace('name = "s1"', 'name = "t1"')
        rig.config.write_text(re.sub(r'(address = "127.0.0.1):\d+', rf"\1:{other.port}", text))
        change = await rig.plane.prepare(load(rig.config))
        client = await rig.exchange(asked)
        await eventually(lambda: bool(rig.table.claims))
        rig.plane.commit(change)
        rig.table.answers.set()
        backend = await rig.accept_request("t1")
        await backend.answer(client, b"served")


async def test_a_request_in_time_for_a_removed_listener_is_answered_by_a_removed_backend(rig: Rig):
    client, backend = await rig.answered()
    text = rig.config.read_text().replace('name = "web"', 'name = "www"')
    rig.config.write_text(text.replace('name = "s1"', 'name = "s9"'))
    change = await rig.plane.prepare(load(rig.config))
    client.say_now(get(b"/in-time"))
    rig.plane.commit(change)
    assert (await backend.message()).line == b"GET /in-time HTTP/1.1"
    await backend.answer(client, b"served")
    await client.ended()


async def test_a_removed_pool_ends_what_runs_in_it(rig: Rig):
    client, backend = await rig.asked()
    retired = rig.backend()
    await rig.reload(('pool = "app"', 'pool = "new"'), ("[pool.app]", "[pool.new]"),
                       ("[pool.app.health]", "[pool.new.health]"),
                       ("[[pool.app.backend]]", "[[pool.new.backend]]"))  # fmt: skip
    assert set(rig.plane.pools) == {PoolName("new")}
    await backend.answer(client, b"last")
    await backend.gone()
    assert retired.connections == 0


async def test_settings_change_before_clients_are_let_in(tmp_path):
    async with scripted(tmp_path, may_listen=False) as rig:
        second = '\n[[listener]]\nname = "two"\nbind = "127.0.0.3:0"\npool = "app"\n'
        await rig.reload(("127.0.0.1:0", "127.0.0.2:0"), more=second)
        await refuses(rig.address)
        rig.may_listen.set()
        await rig.plane.accepting.wait()
        for address in rig.plane.addresses.values():
            stream = await trio.open_tcp_stream(address.host, address.port)
            await stream.aclose()


async def test_a_plane_that_drains_takes_no_other_settings(rig: Rig):
    await rig.plane.drain(timeout_s=1)
    await rig.reload(("127.0.0.1:0", "127.0.0.2:0"))
    assert rig.address.host == "127.0.0.1"


@pytest.mark.parametrize("left", [0, 40])
async def test_new_addresses_call_nobody_down_where_descriptors_are_few(tmp_path, left):
    """A reload took its own want of descriptors for dead backends, and moved their sessions."""
    names = [f"s{number}" for number in range(80)]
    async with scripted(tmp_path, *names) as rig:
        rig.add_backend("new")
        text = re.sub(
            r"(?<=address = ).*", f'"127.0.0.1:{rig.origins["new"].port}"', rig.config.read_text()
        )
        rig.config.write_text(text)
        settings = load(rig.config)
        with descriptors_left(left):
            await rig.plane.apply(settings)
            assert {rig.backend(name).state for name in names} == {BackendState.UP}


async def test_a_request_that_an_http2_client_repeats_follows_the_new_settings(tmp_path):
    # The first rule keeps the fast path out, which parses requests itself.
    rules = BY_HEADER + '\n[[pool.app.sticky]]\nby = "cookie"\nname = "before"'
    async with scripted(tmp_path, listener="http2 = true", sticky=rules) as rig:
        client, backend, forwarded = await Http2Client.at(rig), None, []
        for number in range(4):
            if number == 3:
                await rig.reload(('"before"', '"after"'))
            stream = await client.ask("GET", "/", ("cookie", "after=1"))
            backend = backend or await rig.accept()
            forwarded.append(b"after=1" in (await backend.message()).raw)
            await backend.say(ok())
            await client.answer(stream)
        assert forwarded == [True, True, True, False], "this node's own cookie is not forwarded"


async def test_a_shorter_idle_timeout_reaches_clients_that_are_connected(tmp_path, unhurried):
    long = 'timeouts = { head = "10m", idle = "1h" }'
    async with scripted(tmp_path, listener=long, pool='response_timeout = "1h"') as rig:
        client = await rig.client()
        await eventually(lambda: rig.tally.connections == 1)
        await rig.reload(('idle = "1h"', 'idle = "1s"'))
        await client.ended()


async def test_a_shorter_idle_time_out_soon_applies_to_a_waiting_client(tmp_path, unhurried):
    async with scripted(tmp_path, listener='timeouts = { head = "5m", idle = "5m" }') as rig:
        client, _ = await rig.answered(get(), b"", b"Connection: close")
        await rig.reload(('idle = "5m"', 'idle = "1s"'))
        with trio.fail_after(10):
            await client.ended()
