"""What clients get from a data plane whose sticky rule has `failover = false`."""

import pytest

from meshlb.model import BackendState
from meshlb.outcomes import Reason
from tests.runtime.proxy.messages import get, head
from tests.runtime.proxy.rig import Rig, eventually, scripted, tcp
from tests.runtime.proxy.sticky import (
    BY_ADDRESS,
    BY_COOKIE,
    BY_HEADER,
    KEYED,
    request_waits,
    sealed,
    served,
    with_cookie,
)

NO_FAILOVER = "\nfailover = false"
RULE = BY_HEADER + NO_FAILOVER
OLD_PROXY = "\n[pool.app.old_proxy]\n"


def pinned_to(rig: Rig) -> list[str]:
    return [pin.backend for pin in rig.table.pins.values()]


def lockouts(rig: Rig) -> dict[str, int]:
    """Return how many clients were counted as locked out, by backend."""
    rows = rig.tally.outcome_rows()
    return {row.backend: row.clients for row in rows if row.reason == Reason.LOCKED_OUT.label}


async def status_of(rig: Rig, *fields: bytes) -> int:
    return (await rig.response_to(get(b"/", *fields))).status


async def connected(rig: Rig, name: str) -> None:
    """Open a TCP connection that has to reach the backend `name`, and close it."""
    client = await rig.exchange(b"hello")
    backend = await rig.accept(name)
    await backend.hear(b"hello")
    await backend.close()
    await client.ended()
    await client.close()


@pytest.mark.parametrize("more", ["", "\nshared = true"], ids=["own", "shared"])
async def test_a_session_gets_503_while_its_backend_is_down_and_then_returns(tmp_path, more):
    async with scripted(tmp_path, "s1", "s2", sticky=RULE + more) as rig:
        for _ in range(2):  # The second request leaves a cached decision.
            await served(rig, "s1", KEYED)
        rig.backend("s1").set_healthy(False)
        assert await status_of(rig, KEYED) == 503
        await served(rig, "s2", b"X-Key: new")
        rig.backend("s1").set_healthy(True)
        await served(rig, "s1", KEYED)
        assert lockouts(rig) == {"s1": 1}


async def test_a_request_is_not_redispatched_if_its_backend_refuses_connections(
    tmp_path, unhurried
):
    async with scripted(tmp_path, "s1", "s2", sticky=RULE) as rig:
        await served(rig, "s1", KEYED)
        rig.origins["s1"].close()
        assert await status_of(rig, KEYED) == 503
        assert (pinned_to(rig), lockouts(rig)) == (["s1"], {"s1": 1})


async def test_a_new_session_leaves_a_backend_whose_failure_is_not_detected_yet(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=RULE) as rig:
        rig.origins["s1"].close()
        await served(rig, "s2", KEYED)
        assert [claim.backend for claim in rig.table.claims] == ["s1", "s2"]


async def test_a_first_request_that_was_answered_is_retried_only_at_its_backend(
    tmp_path, unhurried
):
    route = 'routes = [{ path = "/", pool = "app", retry_on = [500] }]'
    async with scripted(tmp_path, "s1", "s2", sticky=RULE, listener=route) as rig:
        client, backend = await rig.asked(get(b"/", KEYED))
        backend.deliver_now(head(b"HTTP/1.1 500 Oops", b"Content-Length: 0", b"Connection: close"))
        rig.origins["s1"].close()
        assert (await client.message()).status == 503
        assert pinned_to(rig) == ["s1"]


async def test_a_request_that_a_backend_drops_is_not_repeated_elsewhere(tmp_path, unhurried):
    async with scripted(tmp_path, "s1", "s2", sticky=RULE) as rig:
        client, backend = await rig.answered(get(b"/", KEYED))
        await client.ask(backend, get(b"/", KEYED))
        rig.origins["s1"].close()
        assert (await client.message()).status == 503
        assert pinned_to(rig) == ["s1"]


async def test_a_queued_request_is_refused_when_its_backend_goes_down(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=RULE, pool="max_connections = 1") as rig:
        await rig.asked(get(b"/", KEYED))
        queued = await rig.exchange(get(b"/", KEYED))
        await eventually(lambda: rig.backend("s1").capacity.counters.waiting == 1)
        rig.backend("s1").set_healthy(False)
        assert (await queued.message()).status == 503
        assert pinned_to(rig) == ["s1"]


@pytest.mark.parametrize("backup", ["backup = true", "backup = true\nsticky = false"])
async def test_no_backup_stands_in(tmp_path, backup):
    async with scripted(tmp_path, "s1", "s2", sticky=RULE, own={"s2": backup}) as rig:
        await served(rig, "s1", KEYED)
        rig.backend("s1").set_healthy(False)
        assert await status_of(rig, KEYED) == 503
        await served(rig, "s2", b"X-Key: new")


async def test_a_cookie_without_a_pin_counts_as_a_pin(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE + NO_FAILOVER) as rig:
        cookie = with_cookie(sealed(backend="s2"))
        rig.backend("s2").set_healthy(False)
        assert await status_of(rig, cookie) == 503
        rig.backend("s2").set_healthy(True)
        await served(rig, "s2", cookie)


async def test_a_browser_without_a_cookie_leaves_a_backend_that_refuses_it(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE + NO_FAILOVER) as rig:
        rig.origins["s1"].close()
        await served(rig, "s2")


async def test_a_session_of_the_old_proxy_waits_for_its_backend_to_restart(tmp_path):
    sticky = BY_COOKIE + NO_FAILOVER + OLD_PROXY + 'cookie = "SRV"'
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        rig.origins["s2"].close()
        client = await rig.exchange(get(b"/", b"Cookie: SRV=s2"))
        await request_waits(rig, "s2")
        rig.origins["s2"].open()
        await (await rig.accept_request("s2")).answer(client)
        assert pinned_to(rig) == ["s2"]


async def test_a_new_session_leaves_the_refusing_backend_of_the_old_proxys_hash(tmp_path):
    sticky = BY_ADDRESS + NO_FAILOVER + OLD_PROXY + 'hash = "haproxy"'
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        hashed = rig.plane.pools["app"].chooser.route(None, b"127.0.0.1", 0.0).proposal.backend
        (other,) = {"s1", "s2"} - {hashed}
        rig.origins[hashed].close()
        await served(rig, other)
        assert [claim.backend for claim in rig.table.claims] == [hashed, other]


async def test_a_drain_keeps_the_pin_and_maintenance_moves_it(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=RULE) as rig:
        await served(rig, "s1", KEYED)
        rig.backend("s1").set_healthy(False)
        rig.backend("s1").set_admin_state(BackendState.DRAINING)
        assert await status_of(rig, KEYED) == 503
        rig.backend("s1").set_admin_state(BackendState.MAINTENANCE)
        await served(rig, "s2", KEYED)


async def test_a_waiting_request_follows_its_backend_to_a_new_address(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=RULE) as rig:
        await served(rig, "s1", KEYED)
        old_address = rig.backend_config("s1")
        rig.origins["s1"].close()
        client = await rig.exchange(get(b"/", KEYED))
        await request_waits(rig)
        await rig.reload((old_address, rig.add_backend("s1")))
        await (await rig.accept_request("s1")).answer(client)
        assert pinned_to(rig) == ["s1"]


async def test_a_reload_turns_the_option_on_and_off_for_existing_pins(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        await served(rig, "s1", KEYED)
        await rig.reload((BY_HEADER, RULE))
        rig.backend("s1").set_healthy(False)
        assert await status_of(rig, KEYED) == 503
        await rig.reload((RULE, BY_HEADER))
        await served(rig, "s2", KEYED)


@pytest.mark.parametrize("is_detected", [True, False], ids=["down", "refusing"])
async def test_a_tcp_client_gets_a_reset_and_then_its_backend_again(
    tmp_path, unhurried, is_detected
):
    async with tcp(tmp_path, "s1", "s2", sticky=BY_ADDRESS + NO_FAILOVER) as rig:
        await connected(rig, "s1")
        rig.origins["s1"].close()
        rig.backend("s1").set_healthy(not is_detected)
        await rig.connect_now().broken()
        assert (pinned_to(rig), lockouts(rig)) == (["s1"], {"s1": 1})
        rig.origins["s1"].open()
        rig.backend("s1").set_healthy(True)
        await connected(rig, "s1")


async def test_a_new_tcp_client_leaves_a_backend_whose_failure_is_not_detected_yet(tmp_path):
    async with tcp(tmp_path, "s1", "s2", sticky=BY_ADDRESS + NO_FAILOVER) as rig:
        rig.origins["s1"].close()
        await connected(rig, "s2")
        assert [claim.backend for claim in rig.table.claims] == ["s1", "s2"]
