"""Health checks that examine what a backend responds."""

import shutil
import subprocess
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from meshlb.config.schema import HealthSettings
from meshlb.model import Address, UnixAddress
from meshlb.upstream.backend import set_addresses
from meshlb.upstream.health.expectations import EXAMINED_BYTES_MAX, standby_settings
from meshlb.upstream.health.panic import kept_by_panic, panic_reason
from meshlb.upstream.health.probe import probe
from meshlb.upstream.health.prober import Prober
from tests.runtime.proxy.rig import eventually
from tests.tasks import running_tasks
from tests.unit.upstream.discovery.resolvers import pool_of

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKS = [OK + b"Transfer-Encoding: chunked\r\n\r\n", b"2\r\nfi\r\n", b"2\r\nne\r\n0\r\n\r\n"]
LONG = [OK + b"\r\n", b"x" * EXAMINED_BYTES_MAX + b"fine"]


async def fault_of(address: Address, **options: Any) -> str:
    return str(await probe(address, HealthSettings.model_validate({"timeout": "5s", **options})))


@pytest.mark.parametrize(
    ("options", "pieces", "fault"),
    [
        ({"status": "200,401-403"}, [b"HTTP/1.1 401 No\r\n\r\n"], ""),
        ({"status": 204}, CHUNKS, "expected status 204, but it answered 200"),
        ({"expect": "fine"}, CHUNKS, ""),
        ({"expect_regex": "^fine$"}, [OK + b"Content-Length: 4\r\n\r\nfi", b"ne"], ""),
        ({"reject": "fine"}, CHUNKS, 'expected no "fine" in the body, but got "fine"'),
        ({"reject_regex": "n."}, CHUNKS, "expected no match of 'n.' in the body, but got \"fine\""),
        ({"reject": "fine"}, LONG, ""),
        ({"expect": "a"}, [OK + b"\r\n\x1b\xff"], r'expected "a" in the body, but got "\x1b\xff"'),
        (
            {"method": "PUT", "headers": {"A": "b"}, "body": "c", "expect_regex": "^PUT.*A: b.*c$"},
            [],
            "",
        ),
    ],
)
async def test_a_response_is_compared_with_the_check(
    options: dict[str, Any], pieces: list[bytes], fault: str
) -> None:
    async def respond(stream: trio.SocketStream) -> None:
        request = await stream.receive_some()
        with suppress(trio.BrokenResourceError):
            for piece in pieces or [OK + b"\r\n" + request]:
                await stream.send_all(piece)
                await trio.sleep(0.01)

    async with running_tasks() as nursery:
        listeners = await nursery.start(partial(trio.serve_tcp, respond, 0, host="127.0.0.1"))
        address = Address(*listeners[0].socket.getsockname())
        assert await fault_of(address, path="/", **options) == fault


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
async def test_redis_passes_once_it_is_promoted(tmp_path: Path) -> None:
    address = UnixAddress.at(str(tmp_path / "r"))
    options = "--port 0 --unixsocket r --requirepass sesame --replicaof 127.0.0.1 0"
    command = ["redis-server", *options.split()]
    login = {"send": "AUTH sesame\r\n", "expect": "+OK"}
    role = {"send": "INFO replication\r\n", "expect": "role:master"}
    leave = {"send": "INFO replication\r\nQUIT\r\n", "expect": "role:master"}
    promote = {"send": "REPLICAOF NO ONE\r\n", "expect_hex": "2b 4f4b"}
    typo = {"send": "AUHT sesame\r\nQUIT\r\n", "expect": "welcome"}
    async with running_tasks() as nursery:
        nursery.start_soon(
            partial(trio.run_process, command, cwd=tmp_path, stdout=subprocess.DEVNULL)
        )
        for _ in range(400):
            if not await fault_of(address, step=[login]):
                break
            await trio.sleep(0.05)
        fault = await fault_of(address, step=[login, leave])
        assert fault.startswith('step 2: expected "role:master"')
        assert "role:slave" in fault
        check = {"timeout": "5s", "step": [login, role], "standby_expect": "role:slave"}
        assert await probe(address, standby_settings(HealthSettings.model_validate(check))) == ""
        assert "sesame" not in await fault_of(address, step=[login, typo])
        assert await fault_of(address, step=[login, promote, role]) == ""


async def test_a_check_by_udp_needs_a_response() -> None:
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as server:
        await server.bind(("127.0.0.1", 0))
        steps = [{"send_hex": "00ff", "expect_regex": r"^\x00\xff"}]
        check = partial(fault_of, Address(*server.getsockname()), protocol="udp", step=steps)

        async def echo() -> None:
            await server.sendto(*await server.recvfrom(100))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(echo)
            assert await check() == ""
        assert (await check(timeout="300ms")).endswith("but got nothing")


async def test_a_panic_keeps_backends_up_until_enough_pass(tmp_path: Path) -> None:
    addresses = [f"unix:{tmp_path / name}" for name in "ab"]
    pool = pool_of(addresses, interval="50ms", panic_below="50%")
    first, second = pool.backends.values()
    prober = Prober([pool])
    async with running_tasks(prober.run):
        await prober.wait_first_round()
        await eventually(lambda: first.accepts_new and second.accepts_new)
        assert panic_reason(pool)
        with trio.socket.socket(trio.socket.AF_UNIX) as server:
            await server.bind(str(tmp_path / "a"))
            server.listen()
            await eventually(lambda: not second.healthy)
            assert first.healthy
            assert not panic_reason(pool)


@pytest.mark.parametrize("option", [{"standby_path": "/replica"}, {"standby_expect": "replica"}])
async def test_a_standby_is_told_from_a_server_that_has_stopped(option: dict[str, str]) -> None:
    role = b"replica"

    async def respond(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            status = 200 if role in await stream.receive_some() else 503
            await stream.send_all(b"HTTP/1.1 %d -\r\n\r\n%s" % (status, role))

    async with running_tasks() as nursery:
        (server,) = await nursery.start(partial(trio.serve_tcp, respond, 0, host="127.0.0.1"))
        address = f"127.0.0.1:{server.socket.getsockname()[1]}"
        pool = pool_of([address], interval="50ms", path="/primary", **option)
        (backend,) = pool.backends.values()
        nursery.start_soon(Prober([pool]).run)
        await eventually(lambda: backend.is_standby and not backend.accepts_new)
        role = b"stopped"
        await eventually(lambda: not backend.is_standby)
        role = b"primary"
        await eventually(lambda: backend.accepts_new)


@pytest.mark.parametrize("count", [3, 300])
async def test_a_node_that_starts_in_a_panic_has_all_backends_up(
    tmp_path: Path, count: int
) -> None:
    addresses = [f"unix:{tmp_path}/{at}" for at in range(count)]
    pool = pool_of(addresses, interval="1m", panic_below="0.01%")
    prober = Prober([pool])
    async with running_tasks(prober.run):
        await prober.wait_first_round()
    assert all(each.healthy for each in pool.backends.values())


@pytest.mark.parametrize(("panic_below", "are_up"), [("50%", True), ("0%", False)])
async def test_backends_that_a_reload_recreates_in_a_panic_are_up_from_the_first_probe(
    tmp_path: Path, panic_below: str, are_up: bool
) -> None:
    pool = pool_of([f"unix:{tmp_path}/{at}" for at in range(2)], panic_below=panic_below)
    await Prober([]).probe_new([pool])
    assert [each.accepts_pinned for each in pool.backends.values()] == [are_up, are_up]


async def test_an_unused_address_of_a_name_causes_no_panic() -> None:
    pool = pool_of(["localhost:1"], panic_below="60%")
    (backend,) = pool.backends.values()
    set_addresses(backend, [("127.0.0.1", 0), ("::1", 0)])
    used, unused = backend.endpoints
    used.reason, unused.reason = "", "refused"
    assert not kept_by_panic(pool)
    used.reason = "answered 500"
    assert used in kept_by_panic(pool)
