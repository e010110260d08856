"""Health probes: what counts as well, and what the proxy makes of it."""

import random
import socket
import ssl
import time
from contextlib import closing, suppress
from functools import partial

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.config.schema import BackendSettings, HealthSettings
from meshlb.core.protocols.proxy_protocol import ProxyVersion
from meshlb.model import Address, BackendState
from meshlb.net.dns.host_names import ResolvedAddress
from meshlb.upstream.backend import NOT_PROBED, set_addresses
from meshlb.upstream.connections.http1 import INTERIM_RESPONSES_MAX
from meshlb.upstream.health.outage import RESTART_S_MAX
from meshlb.upstream.health.probe import PROBE_START_S_MAX, probe
from meshlb.upstream.health.prober import STARTING_PROBES_MAX, Prober
from tests.fakes.certificates import Authority
from tests.runtime.proxy.messages import get, head, ok, ok_chunked
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.wire import Origin
from tests.tasks import running_tasks
from tests.unit.upstream.discovery.resolvers import DiscoveredPool

HTTP = HealthSettings.model_validate({"path": "/healthz", "timeout": "1m"})
HURRIED = HTTP.model_validate({"path": "/healthz", "timeout": "300ms"})
QUICK = 'interval = "50ms"\ntimeout = "200ms"\nrise = 2\nfall = 3'


async def probed(
    rig: Rig, answer: bytes, settings: HealthSettings = HTTP
) -> tuple[str | None, bytes]:
    """What a probe says of a backend that gives `answer`, and the request it heard."""
    said: list[str | None] = []

    async def ask() -> None:
        said.append(await probe(rig.backend().address, settings))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        backend = await rig.accept()
        request = await backend.head()
        await backend.say_in_vain(answer)
        await backend.remains()
        await backend.close()
    return said[0], request.raw


@pytest.mark.parametrize(
    "answer",
    [
        ok(b"well"),
        ok_chunked(b"well"),
        head(b"HTTP/1.1 204 No Content"),
        head(b"HTTP/1.1 302 Found", b"Location: /elsewhere"),
        head(b"HTTP/1.1 399 Fine", b"Content-Length: 1000000000") + b"x" * 100_000,
    ],
)
async def test_any_answer_from_200_to_399_is_good(rig: Rig, answer):
    said, request = await probed(rig, answer)
    assert said == ""
    assert request.startswith(b"GET /healthz HTTP/1.1\r\n")
    assert b"\r\nHost: 127.0.0.1:" in request


async def test_an_answer_is_good_although_a_reset_follows_it(rig: Rig):
    async def answer() -> None:
        backend = await rig.accept_head()
        backend.say_now(ok(b"well"))
        backend.reset()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(answer)
        assert await probe(rig.backend().address, HTTP) == ""


async def test_a_probe_names_the_site_that_it_is_to_look_at(rig: Rig):
    settings = HealthSettings.model_validate({"path": "/", "host": "shop.example"})
    said, request = await probed(rig, ok(), settings)
    assert said == ""
    assert request.count(b"Host:") == request.count(b"Host: shop.example\r\n") == 1


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (head(b"HTTP/1.1 503 Busy", b"Content-Length: 0"), "answered 503"),
        (head(b"HTTP/1.1 404 Not Found", b"Content-Length: 0"), "answered 404"),
        (b"", "no answer within 0.3 s"),
        (b"HTTP/1.1 200", "no answer within 0.3 s"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", ""),
        (b"HTTP/1.1 99999 Odd\r\n\r\n", ""),
        (b"\xff" * 70_000, ""),
    ],
)
async def test_any_other_answer_is_bad_and_has_a_reason(rig: Rig, answer, reason, unhurried):
    said, _ = await probed(rig, answer, HURRIED)
    assert said
    assert reason in said


async def test_a_backend_is_not_blamed_for_the_time_in_which_this_node_stands_still(tmp_path):
    """A starved node took all its backends for down, and moved their sessions."""
    said: list[str | None] = []

    async def ask(rig: Rig) -> None:
        said.append(await probe(rig.backend().address, HURRIED))

    async with scripted(tmp_path) as rig, trio.open_nursery() as nursery:
        nursery.start_soon(ask, rig)
        backend = await rig.accept_head()
        for _ in range(2):
            time.sleep(2 * HURRIED.timeout_s)  # noqa: ASYNC251 - the whole process, that is
            await trio.lowlevel.checkpoint()
        await backend.say(ok(b"well"))
    assert said == [""]


async def test_random_answers_are_bad_and_end_nothing(rig: Rig, unhurried):
    rng = random.Random(3)
    for start in (b"", b"HTTP/1.1 ", b"HTTP/1.1 200 OK\r\n", b"HTTP/1.1 200 OK\r\nContent-"):
        for _ in range(5):
            said, _ = await probed(rig, start + rng.randbytes(200) + b"\r\n\r\n", HURRIED)
            assert said


async def test_a_probe_sends_no_cookie_that_an_earlier_one_got(rig: Rig):
    for _ in range(2):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(probe, rig.backend().address, HTTP)
            backend = await rig.accept()
            assert "cookie" not in await backend.head()
            await backend.say(ok(b"", b"Set-Cookie: session=1; Path=/"))


async def test_a_backend_that_is_dead_at_the_start_is_down_before_the_first_client(tmp_path):
    async with scripted(tmp_path, "s1", "s2", health=QUICK, pool='balance = "round-robin"') as rig:
        rig.origins["s1"].close()
        await eventually(lambda: rig.backend("s1").state is BackendState.DOWN)
        for _ in range(3):
            client = await rig.exchange(get(b"/", b"Connection: close"))
            backend = await rig.accept_request("s2")
            await backend.answer(client, b"", b"Connection: close")
        assert rig.plane.stats.counters.redispatches == 0
        assert "refused" in rig.backend("s1").reason


async def test_clients_are_refused_before_the_listener_may_listen(tmp_path):
    async with scripted(tmp_path, may_listen=False) as rig:
        with pytest.raises(OSError, match="refused"):
            await rig.client()
        rig.may_listen.set()
        await rig.plane.accepting.wait()
        await rig.client()


async def test_a_failed_connection_brings_the_next_probe_forward(tmp_path):
    health = 'interval = "10m"\ntimeout = "50ms"\nfall = 1'
    async with scripted(tmp_path, health=health) as rig:
        rig.origins["s1"].close()
        with capture_logs():
            assert (await rig.response_to(get())).status == 502
            await eventually(lambda: rig.backend().state is BackendState.DOWN)
            assert (await rig.response_to(get())).status == 503


async def test_a_backend_that_dies_and_returns_is_down_and_up_again(tmp_path):
    async with scripted(tmp_path, health=QUICK) as rig:
        with capture_logs() as logs:
            rig.origins["s1"].close()
            await eventually(lambda: rig.backend().state is BackendState.DOWN)
            assert "refused" in rig.backend().reason
            rig.origins["s1"].open()
            await eventually(lambda: rig.backend().state is BackendState.UP)
        assert [line["event"] for line in logs] == ["backend is down", "backend is up"]
        assert rig.backend().reason == ""


@pytest.mark.parametrize(("scheme", "status"), [("https", 200), ("https", 503), ("http", 200)])
async def test_another_port_can_say_how_a_backend_is_by_tls_or_without(tmp_path, scheme, status):
    """As Patroni says which PostgreSQL takes writes, and API servers of Kubernetes how they are."""
    files = Authority(tmp_path).sign("health")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    hosts = []

    async def answer(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            wire = (
                trio.SSLStream(stream, context, server_side=True) if scheme == "https" else stream
            )
            request = await wire.receive_some()
            hosts.append(request.partition(b"Host: ")[2].partition(b"\r\n")[0].decode())
            await wire.send_all(b"HTTP/1.1 %d Said\r\nContent-Length: 0\r\n\r\n" % status)

    async with running_tasks() as nursery:
        (there,) = await nursery.start(partial(trio.serve_tcp, answer, 0, host="127.0.0.1"))
        port = there.socket.getsockname()[1]
        health = f'path = "/healthz"\nscheme = "{scheme}"\nport = {port}\ninterval = "50ms"'
        async with scripted(tmp_path, health=health) as rig:
            await eventually(lambda: rig.backend().reason != NOT_PROBED)
            expected = BackendState.UP if status == 200 else BackendState.DOWN
            assert rig.backend().state is expected
            assert hosts[0] == f"127.0.0.1:{port}"


async def test_of_several_addresses_of_a_name_each_is_asked_at_the_other_port_by_itself(tmp_path):
    """The first one that answered spoke for all of them."""
    listening = socket.create_server(("127.0.0.1", 0))
    port = listening.getsockname()[1]
    async with scripted(tmp_path, health=f'port = {port}\ninterval = "50ms"') as rig:
        pool = rig.plane.pools["app"]
        places = [ResolvedAddress("localhost", 80, ip) for ip in ("127.0.0.1", "127.0.0.2")]
        found = [
            BackendSettings.model_construct(name=place.ip, address=place, weight=1)
            for place in places
        ]
        good, dead = pool.set_discovered(found)
        good.reason = dead.reason = NOT_PROBED
        rig.plane.backend_watch.follow_backends()
        await eventually(lambda: NOT_PROBED not in (good.reason, dead.reason))
        assert good.healthy
        assert not dead.healthy
    listening.close()


async def test_one_backend_may_be_asked_by_tls_at_a_port_of_its_own(tmp_path):
    files = Authority(tmp_path).sign("health")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    asked = []

    async def answer(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            wire = trio.SSLStream(stream, context, server_side=True)
            asked.append((await wire.receive_some()).partition(b"\r\n")[0])
            await wire.send_all(ok())

    async with running_tasks() as nursery:
        (there,) = await nursery.start(partial(trio.serve_tcp, answer, 0, host="127.0.0.1"))
        port = there.socket.getsockname()[1]
        own = {"s2": f'health = {{ scheme = "https", port = {port} }}'}
        health = 'path = "/healthz"\ninterval = "10m"\ntimeout = "1m"'
        async with scripted(tmp_path, "s1", "s2", own=own, health=health, may_listen=False) as rig:
            plain = await rig.accept("s1")
            assert (await plain.head()).line == b"GET /healthz HTTP/1.1"
            await plain.say(ok())
            await plain.gone()
            rig.may_listen.set()
            await rig.plane.accepting.wait()
            assert asked == [b"GET /healthz HTTP/1.1"]
            assert {rig.backend(name).state for name in ("s1", "s2")} == {BackendState.UP}


async def test_however_many_backends_hang_another_one_is_probed(tmp_path):
    """Ten that hung had the good ones of all pools called down."""
    hung = [f"h{number}" for number in range(80)]
    health = 'path = "/healthz"\ninterval = "10m"\ntimeout = "1m"'
    async with scripted(tmp_path, *hung, "s1", health=health, may_listen=False) as rig:
        backend = await rig.accept("s1")
        assert (await backend.head()).line == b"GET /healthz HTTP/1.1"
        await backend.say(ok())
        await backend.gone()
        for name in hung:
            rig.origins[name].close()
        rig.may_listen.set()
        await rig.plane.accepting.wait()
        assert rig.backend("s1").state is BackendState.UP
        assert {rig.backend(name).state for name in hung} == {BackendState.DOWN}


@pytest.mark.parametrize(
    "answer",
    [
        head(b"HTTP/1.1 200 OK", b"Content-Length: 5", b"Content-Length: 6"),
        head(b"HTTP/1.1 200 OK", b"Bad Name: x"),
        head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked") + b"x\r\n",
        head(b"HTTP/1.1 101 Switching Protocols", b"Upgrade: x", b"Connection: upgrade"),
    ],
)
async def test_what_clients_would_get_502_for_is_bad(rig: Rig, answer):
    said, _ = await probed(rig, answer)
    assert said


async def test_an_interim_response_comes_before_the_answer(rig: Rig):
    said, _ = await probed(rig, head(b"HTTP/1.1 103 Early Hints") + ok())
    assert said == ""


async def test_silence_is_good_for_udp_however_the_time_out_falls():
    settings = HealthSettings.model_validate({"protocol": "udp", "timeout": "20ms"})
    said: list[str | None] = []

    async def ask(address: Address) -> None:
        said.append(await probe(address, settings))

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(ask, Address(*silent.getsockname()))
    assert said == [""] * 50


@pytest.mark.parametrize("excess", [0, 1])
async def test_a_probe_fails_after_too_many_interim_responses(rig: Rig, excess):
    hints = head(b"HTTP/1.1 103 Early Hints") * (INTERIM_RESPONSES_MAX + excess)
    fault, _ = await probed(rig, hints + ok())
    assert bool(fault) == bool(excess)


async def test_probes_begin_in_groups_and_silent_backends_delay_the_next_group_briefly(mock_clock):
    with closing(Origin()) as origin, closing((scene := DiscoveredPool()).reactor):
        address = Address(origin.host, origin.port)
        backends = [
            BackendSettings.model_construct(name=f"s{n}", address=address)
            for n in range(STARTING_PROBES_MAX + 1)
        ]
        async with running_tasks() as nursery:
            nursery.start_soon(Prober([scene.make(backends=backends, health=HTTP)]).run)
            mock_clock.autojump_threshold = 0.02
            for _ in range(STARTING_PROBES_MAX):
                await origin.accept()
            await origin.nobody(PROBE_START_S_MAX / 2)
            with trio.fail_after(5 * PROBE_START_S_MAX):
                await origin.accept()


async def test_refused_clients_take_a_backend_down_long_before_its_rare_probes_would(
    tmp_path, unhurried
):
    async with scripted(tmp_path, health='interval = "10m"\ntimeout = "2s"\nfall = 2') as rig:
        rig.origins["s1"].close()
        unhurried.autojump_threshold = 0.002
        with trio.fail_after(5 * RESTART_S_MAX):
            while rig.backend().healthy:
                await rig.response_to(get())
                await trio.sleep(1)


async def test_the_first_probe_of_a_reload_has_the_proxy_header_of_the_pool():
    with closing(Origin()) as origin, closing((scene := DiscoveredPool()).reactor):
        address = Address(origin.host, origin.port)
        backend = BackendSettings.model_construct(name="s1", address=address)
        pool = scene.make(backends=[backend], health=HTTP, proxy_protocol=ProxyVersion.V1)
        async with running_tasks() as nursery:
            nursery.start_soon(Prober([]).probe_new, [pool])
            wire = await origin.accept()
            assert (await wire.stream.receive_some()).startswith(b"PROXY ")


async def test_unused_ipv6_addresses_do_not_keep_failing_backends_in_service():
    with closing((scene := DiscoveredPool()).reactor):
        backends = [
            BackendSettings.model_validate({"name": name, "address": f"{name}.test:80"})
            for name in ("s1", "s2")
        ]
        pool = scene.make(backends=backends, health=HealthSettings(failures=1))
        pool.replace(None)
        for number, backend in enumerate(pool.backends.values(), start=1):
            set_addresses(backend, [(f"192.0.2.{number}", 0), (f"2001:db8::{number}", 0)])
            for endpoint in backend.endpoints:
                endpoint.reason = "connection refused" if ":" in endpoint.ip else ""
                endpoint.set_healthy(not endpoint.reason)

        prober = Prober([pool])
        for backend in pool.backends.values():
            backend.endpoints[0].failures = 1
            prober.report_failure(backend.endpoints[0])
        assert [backend.healthy for backend in pool.backends.values()] == [False, True]
