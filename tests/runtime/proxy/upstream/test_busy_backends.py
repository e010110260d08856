"""A backend that is busy or paused keeps its sessions, and one that has failed loses them."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from meshlb.model import BackendName, BackendState
from meshlb.upstream.connections.connect_retries import BUSY_TIMEOUTS_MAX
from meshlb.upstream.health.stalls import BUSY_S_MAX
from tests.fakes.tokens import new_token
from tests.runtime.proxy.known import known
from tests.runtime.proxy.messages import get, head
from tests.runtime.proxy.rig import Rig, eventually, running, scripted
from tests.runtime.proxy.sticky import BY_ADDRESS, BY_COOKIE, BY_HEADER, KEYED, sealed
from tests.runtime.proxy.wire import Origin, Wire
from tests.tasks import running_tasks
from tests.unit.upstream.discovery.resolvers import FakeResolver

DEFAULT_CHECKS = ""
UPGRADE = (b"Connection: Upgrade", b"Upgrade: websocket")


@contextmanager
def stalled(rig: Rig, name: str = "s1") -> Iterator[None]:
    """The backend leaves connects unanswered during the block, but keeps its connections."""
    origin = rig.origins[name]
    wires = origin.wires
    origin.wires = []
    try:
        with rig.swallowing(name):
            yield
    finally:
        origin.wires = wires
        origin.open()


@asynccontextmanager
async def pinned(folder: Path, **settings: str) -> AsyncIterator[Rig]:
    """Two backends, and a session at s1 whose requests have `KEYED`."""
    async with scripted(folder, "s1", "s2", **{"sticky": BY_HEADER} | settings) as rig:
        await answered_by(rig, "s1", await rig.exchange(get(b"/", KEYED)))
        await trio.sleep(1)
        yield rig


async def answered_by(rig: Rig, name: str, client: Wire) -> None:
    backend = await rig.accept_request(name)
    assert (await backend.answer(client, b"fine", b"Connection: close")).status == 200


async def accept_others(rig: Rig) -> None:
    """Count connections to s1, as another process of the node would."""
    while True:
        rig.backend().activity.note_accepted()
        await trio.sleep(0.9)


def pinned_backends(rig: Rig) -> list[str]:
    return [pin.backend for pin in rig.table.pins.values()]


@pytest.mark.parametrize(
    ("sticky", "protocol"), [(BY_HEADER, "http"), (BY_ADDRESS, "http"), (BY_ADDRESS, "tcp")]
)
@pytest.mark.parametrize("health", [DEFAULT_CHECKS, "fall = 30"])
async def test_a_pause_of_six_seconds_moves_no_session(
    tmp_path, unhurried, sticky, protocol, health
):
    async with pinned(tmp_path, sticky=sticky, protocol=protocol, health=health) as rig:
        with stalled(rig):
            client = await rig.exchange(get(b"/", KEYED))
            await client.silent(6.2)
        assert rig.backend().healthy
        await answered_by(rig, "s1", client)
        assert pinned_backends(rig) == ["s1"]


async def test_a_cookie_without_a_pin_waits_for_its_backend(tmp_path, unhurried):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE) as rig:
        with stalled(rig):
            client = await rig.exchange(get(b"/", b"Cookie: " + sealed(backend="s1")))
            await client.silent(6)
        await answered_by(rig, "s1", client)


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("sticky", ["", BY_COOKIE, BY_HEADER, BY_ADDRESS])
async def test_a_client_without_a_pin_leaves_at_the_first_time_out(tmp_path, unhurried, sticky):
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        with stalled(rig), trio.fail_after(6):
            await answered_by(rig, "s2", await rig.exchange(get(b"/", KEYED)))


async def test_a_new_client_does_not_wait_for_the_backend_with_the_least_sessions(
    tmp_path, unhurried, monkeypatch
):
    balance = 'balance = "least-sessions"'
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER, pool=balance) as rig:
        claim = rig.table.claim
        other = {"s1": BackendName("s2"), "s2": BackendName("s1")}

        async def choose_again(proposal):  # The main process has the counts of sessions.
            if not proposal.moved_from:
                proposal = replace(proposal, backend=other[proposal.backend])
            return await claim(proposal)

        monkeypatch.setattr(rig.table, "claim", choose_again)
        with stalled(rig):
            for key in (b"X-Key: a", b"X-Key: b"):
                with trio.fail_after(6):
                    await answered_by(rig, "s2", await rig.exchange(get(b"/", key)))
        assert any(proposal.moved_from for proposal in rig.table.claims)


async def test_a_new_client_does_not_wait_for_the_backend_of_its_hash(
    tmp_path, unhurried, monkeypatch
):
    balance = 'balance = "round-robin"'
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER, pool=balance) as rig:
        claim = rig.table.claim
        replaced = []

        async def hash_the_key(proposal):  # So does a node while a member is unreachable.
            if not proposal.moved_from:
                hashed = rig.plane.choose_by_hash(proposal)
                replaced.append((proposal.backend, hashed))
                proposal = replace(proposal, backend=hashed)
            return await claim(proposal)

        monkeypatch.setattr(rig.table, "claim", hash_the_key)
        with stalled(rig):
            for number in range(40):
                with trio.fail_after(6):
                    client = await rig.exchange(get(b"/", b"X-Key: %d" % number))
                    await answered_by(rig, "s2", client)
                if ("s2", "s1") in replaced:
                    break
        assert ("s2", "s1") in replaced


@pytest.mark.parametrize(
    ("claim_moves", "cookie_moves"), [("true", "true"), ("false", "true"), ("false", "false")]
)
async def test_a_new_claim_waits_for_the_backend_of_its_cookie(
    tmp_path, unhurried, claim_moves, cookie_moves
):
    rules = (
        f'sticky = [{{ by = "query", name = "t", jwt_claim = "sub", failover = {claim_moves} }},'
        f' {{ by = "cookie", failover = {cookie_moves} }}]'
    )
    request = get(b"/?t=" + new_token(sub="ann").encode(), b"Cookie: " + sealed(backend="s1"))
    async with scripted(tmp_path, "s1", "s2", pool=rules) as rig:
        with stalled(rig):
            client = await rig.exchange(request)
            await client.silent(6)
        await answered_by(rig, "s1", client)


@pytest.mark.parametrize("phase_s", [0.0, 0.7, 1.4])
async def test_a_session_leaves_a_silent_backend_as_soon_as_that_is_down(
    tmp_path, unhurried, phase_s
):
    async with pinned(tmp_path, health=DEFAULT_CHECKS) as rig:
        await trio.sleep(phase_s)
        with stalled(rig), trio.fail_after(8):
            await answered_by(rig, "s2", await rig.exchange(get(b"/", KEYED)))
        assert not rig.backend().healthy
        assert pinned_backends(rig) == ["s2"]


async def test_a_longer_probe_time_out_allows_a_longer_pause(tmp_path, unhurried):
    async with pinned(tmp_path, health='timeout = "2s"') as rig:
        with stalled(rig):
            client = await rig.exchange(get(b"/", KEYED))
            await client.silent(8)
        await answered_by(rig, "s1", client)


async def test_maintenance_ends_the_wait(tmp_path, unhurried):
    async with pinned(tmp_path) as rig:
        with stalled(rig), trio.fail_after(7):
            client = await rig.exchange(get(b"/", KEYED))
            await client.silent(6)
            rig.backend().set_admin_state(BackendState.MAINTENANCE)
            await answered_by(rig, "s2", client)


async def test_only_the_first_sessions_wait_long_for_a_fault_that_probes_miss(tmp_path, unhurried):
    health_port = Origin()
    async with scripted(
        tmp_path, "s1", "s2", sticky=BY_COOKIE, health=f"port = {health_port.port}"
    ) as rig:
        first, later = (
            get(b"/", b"Cookie: " + sealed(backend="s1", key=key * 16)) for key in (b"a", b"b")
        )
        with stalled(rig):
            with trio.fail_after(16):
                client = await rig.exchange(first)
                await trio.sleep(14)
                assert pinned_backends(rig) == ["s1"]
                await answered_by(rig, "s2", client)
            with trio.fail_after(6):
                await answered_by(rig, "s2", await rig.exchange(later))
        assert rig.backend().healthy
    health_port.close()


async def test_a_session_waits_longer_while_its_backend_accepts_others(tmp_path, unhurried):
    async with pinned(tmp_path, pool='connect_timeout = "1s"') as rig:
        with stalled(rig):
            async with running_tasks() as tasks:
                tasks.start_soon(accept_others, rig)
                client = await rig.exchange(get(b"/", KEYED))
                await trio.sleep(BUSY_TIMEOUTS_MAX - 1)
                assert pinned_backends(rig) == ["s1"]
                with trio.fail_after(2):
                    await answered_by(rig, "s2", client)


@pytest.mark.parametrize(("timeout_s", "left_s"), [(6, 0.5), (14, 6.5)])
async def test_another_backend_gets_time_to_answer_within_the_timeout(
    tmp_path, unhurried, timeout_s, left_s
):
    route = f'routes = [{{ path = "/", pool = "app", timeout = "{timeout_s}s" }}]'
    async with pinned(tmp_path, listener=route) as rig:
        with stalled(rig):
            client = await rig.exchange(get(b"/", KEYED))
            backend = await rig.accept_request("s2")
            await client.silent(left_s)
            assert (await backend.answer(client)).status == 200


@pytest.mark.usefixtures("either_way")
async def test_a_backend_that_answers_on_open_connections_stays_up_for_a_while(tmp_path, unhurried):
    async with known(tmp_path, health=DEFAULT_CHECKS) as session:
        rig = session.rig
        with stalled(rig):
            stalled_at = trio.current_time()
            with trio.fail_after(BUSY_S_MAX + 15):
                while rig.backend().healthy:
                    await session.client.ask(session.backend, session.asks())
                    await session.answered()
                    await trio.sleep(0.9)
            assert trio.current_time() > stalled_at + BUSY_S_MAX


async def test_clients_do_not_excuse_probes_of_another_port(tmp_path, unhurried):
    async with scripted(tmp_path, "s1") as checked:
        health = f"port = {checked.origins['s1'].port}"
        async with scripted(tmp_path, health=health) as rig, running_tasks() as tasks:
            tasks.start_soon(accept_others, rig)
            with stalled(checked), trio.fail_after(10):
                await eventually(lambda: not rig.backend().healthy)


async def test_clients_do_not_excuse_a_health_page_that_does_not_answer(tmp_path, unhurried):
    async with scripted(tmp_path, health=DEFAULT_CHECKS) as rig, running_tasks() as tasks:
        tasks.start_soon(accept_others, rig)
        await rig.reload(("[pool.app.health]", '[pool.app.health]\npath = "/health"'))
        assert rig.backend().healthy
        with trio.fail_after(15):
            await eventually(lambda: not rig.backend().healthy)


@pytest.mark.parametrize("other_ip", ["127.0.0.2", "::1"], ids=["a replica", "a closed port"])
async def test_a_session_waits_for_its_address_of_a_host_name(tmp_path, unhurried, other_ip):
    first = Origin()
    origins = [first] if other_ip == "::1" else [first, Origin(other_ip, first.port)]
    FakeResolver(first.host, other_ip)
    async with running(tmp_path, {"s1": f"app.test:{first.port}"}, sticky=BY_HEADER) as rig:
        rig.origins = {origin.host: origin for origin in origins}
        recorders = {ip: rig.record(ip) for ip in rig.origins}
        assert (await rig.response_to(get(b"/", KEYED))).status == 200
        (home,) = (ip for ip, recorder in recorders.items() if recorder.requests)
        rig.backend().close_idle()
        await trio.sleep(1)
        with stalled(rig, home):
            client = await rig.exchange(get(b"/", KEYED))
            await client.silent(6)
        await answered_by(rig, home, client)
        await rig.leave()
    for origin in origins:
        origin.close()


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("protocol", ["http", "websocket", "tcp"])
async def test_each_new_connection_counts_as_activity(tmp_path, protocol):
    listens_by = "tcp" if protocol == "tcp" else "http"
    async with scripted(tmp_path, sticky=BY_ADDRESS, protocol=listens_by) as rig:
        for _ in range(3):  # The fast path takes over once the session is known.
            before = rig.backend().activity.accepted_count
            if protocol == "websocket":
                client, backend = await rig.asked(get(b"/", *UPGRADE))
                await backend.say(head(b"HTTP/1.1 101 Switching Protocols", *UPGRADE))
                await client.head()
            else:
                await answered_by(rig, "s1", await rig.exchange(get()))
            assert rig.backend().activity.accepted_count > before


@pytest.mark.parametrize("is_own_client", [True, False], ids=["own clients", "another node's"])
async def test_a_busy_backend_stays_up_and_only_a_node_that_it_serves_reports_it(
    tmp_path, unhurried, is_own_client
):
    async with scripted(tmp_path, health=DEFAULT_CHECKS) as rig:
        backend = rig.backend()
        prober = rig.plane.backend_watch.prober
        note = backend.activity.note_accepted if is_own_client else backend.activity.note_reported
        with stalled(rig):
            for _ in range(5):
                await trio.sleep(2.1)
                note()
            assert backend.healthy
            assert prober.is_busy(backend)
            reported = []
            with trio.move_on_after(0.1):
                reported = await prober.busy_targets.take(9)
            assert reported == ([backend] if is_own_client else [])
            with trio.fail_after(15):
                while backend.healthy:  # noqa: ASYNC110 - nothing signals it
                    await trio.sleep(1)
