"""A backend asks for its own drain by its response to the health check."""

from contextlib import suppress
from functools import partial

import pytest
import trio

from meshlb.core.affinity.decision import Decision
from meshlb.model import BackendState
from meshlb.upstream.backend import (
    EndpointState,
    apply_endpoint_states,
    endpoint_states,
    set_addresses,
)
from meshlb.upstream.health.panic import kept_by_panic
from meshlb.upstream.health.prober import Prober
from tests.runtime.proxy.rig import eventually, scripted
from tests.tasks import running_tasks
from tests.unit.upstream.discovery.resolvers import pool_of

CHECK = {"interval": "50ms", "timeout": "1m", "path": "/", "drain_status": "404", "expect": "200"}


@pytest.mark.parametrize("host", ["127.0.0.1", "app.test"])
async def test_a_backend_drains_for_as_long_as_it_asks_for_it(host: str) -> None:
    status = 404

    async def respond(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            await stream.receive_some()
            await stream.send_all(b"HTTP/1.1 %d -\r\n\r\n%d" % (status, status))

    async with running_tasks() as nursery:
        (server,) = await nursery.start(partial(trio.serve_tcp, respond, 0, host="127.0.0.1"))
        address = f"{host}:{server.socket.getsockname()[1]}"
        pool, upgraded, added = pools = [pool_of([address], **CHECK) for _ in range(3)]
        backend = pool.backends["s0"]
        for each in pools if backend.has_host_name else ():
            set_addresses(each.backends["s0"], [("127.0.0.1", 0)])
        nursery.start_soon((prober := Prober([pool])).run)
        await prober.wait_first_round()
        Prober([upgraded]).continue_from(prober.states())
        await prober.probe_new([added])
        assert [each.backends["s0"].state for each in pools] == [BackendState.DRAINING] * 3
        assert (backend.accepts_pinned, backend.accepts_new) == (True, False)
        assert await prober.probe_now(backend, pool) == "its health check asks for a drain"
        assert not prober.has_failed_lately(backend)
        for answer, state in ((200, "up"), (404, "draining"), (500, "down"), (200, "up")):
            status = answer
            await eventually(lambda state=state: backend.state == state)
            assert backend.accepts_new == (state == "up")


async def test_a_backend_that_drains_itself_starts_no_panic() -> None:
    pool = pool_of(["127.0.0.1:1", "127.0.0.1:2"], panic_below="50%")
    pool.backends["s0"].asks_for_drain, pool.backends["s1"].reason = True, "answered 500"
    assert not kept_by_panic(pool)


async def test_a_primary_that_drains_itself_keeps_its_backup_closed(tmp_path) -> None:
    own = {"s2": "backup = true"}
    async with scripted(tmp_path, "s1", "s2", pool="close_backups = true", own=own) as rig:
        await eventually(lambda: rig.backend("s2").is_cut_off)
        rig.backend().asks_for_drain = True
        rig.backend().set_healthy(True)
        assert rig.backend("s2").is_cut_off


async def test_the_other_addresses_of_a_host_name_take_the_new_clients() -> None:
    pool = pool_of(["app.test:80"])
    backend = pool.backends["s0"]
    states = tuple(EndpointState(f"127.0.0.{at}", 0, True, False, at == 1) for at in (1, 2))
    apply_endpoint_states(backend, states)
    assert (backend.accepts_new, endpoint_states(backend)) == (True, states)
    chosen = {pool.connector.endpoints.find_now(Decision(backend)).ip for _ in range(2)}
    assert chosen == {"127.0.0.2"}
