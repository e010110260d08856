"""Listeners, health checks and reloads go on after failures of the kernel, and after bugs."""

import errno
import os
import socket

import pytest
import trio

from meshlb.net.reactor import Reactor
from meshlb.proxy.listeners import acceptor
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.proxy.listeners.protocol_choice import ProtocolChoice
from meshlb.upstream.backend_watch import BackendWatch
from meshlb.upstream.health import probe
from meshlb.upstream.pool import Pool
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import Rig, eventually, scripted


@pytest.fixture
def fail(monkeypatch):
    """Make a function raise these errors, one a call; return the list of those that are left."""

    def plant(owner: object, name: str, *errors: Exception) -> list[Exception]:
        left, real = [*errors], getattr(owner, name)

        def failing(*arguments, **options):
            if left:
                raise left.pop()
            return real(*arguments, **options)

        monkeypatch.setattr(owner, name, failing)
        return left

    return plant


async def assert_serves(rig: Rig) -> None:
    client, _ = await rig.answered(get(b"/", b"Connection: close"), b"fine", b"Connection: close")
    await client.close()


@pytest.mark.plants_bug
async def test_an_error_of_a_new_client_does_not_even_pause_the_listener(tmp_path, fail):
    fail(ProtocolChoice, "on_accepted", OSError(errno.ENOMEM, "no memory"))
    async with scripted(tmp_path) as rig:
        await rig.connect_now().gone()
        await assert_serves(rig)
        assert rig.tally.pauses == 0


@pytest.mark.plants_bug
async def test_a_listener_that_fails_and_then_cannot_be_watched_loses_no_client(rig: Rig, fail):
    fail(acceptor, "fd_limit_for_clients", KeyError())
    left = fail(Reactor, "register", OSError(errno.ENOSPC, "too many watched descriptors"))
    await assert_serves(rig)
    assert not left


@pytest.mark.parametrize(("code", "pauses"), [(errno.ECONNABORTED, 0), (errno.EPERM, 1)])
async def test_an_error_of_accept_that_may_recur_pauses_the_listener(rig: Rig, fail, code, pauses):
    fail(acceptor, "accept", OSError(code, os.strerror(code)))
    await assert_serves(rig)
    assert rig.tally.pauses == pauses


async def test_a_socket_that_has_stopped_listening_listens_again(tmp_path):
    async with scripted(tmp_path) as rig:
        (sock,) = rig.plane.sockets.values()
        sock.shutdown(socket.SHUT_RD)
        await eventually(lambda: sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
        assert rig.tally.pauses == 1


@pytest.mark.plants_bug
async def test_a_bug_in_health_checks_neither_blocks_the_start_nor_ends_them(tmp_path, fail):
    left = fail(probe, "probe", *(KeyError() for _ in range(100)))
    async with scripted(tmp_path) as rig:
        await assert_serves(rig)
        left.clear()
        await eventually(lambda: rig.plane.backend_watch.prober.has_ever_passed(rig.backend()))


async def test_a_reload_needs_no_thread(tmp_path, fail):
    route = f'[[listener.routes]]\npath = "/static"\nfiles = "{tmp_path}"'
    async with scripted(tmp_path, listener=route) as rig:
        fail(trio.to_thread, "run_sync", *[RuntimeError("can't start new thread")] * 100)
        await rig.plane.apply(rig.plane.settings)
        await assert_serves(rig)


async def test_a_listener_that_a_failed_reload_has_not_reached_goes_on(rig: Rig, fail):
    addresses = rig.plane.addresses
    fail(StreamListener, "apply", KeyError())
    with pytest.raises(KeyError):
        await rig.plane.apply(rig.plane.settings)
    await assert_serves(rig)
    await rig.plane.apply(rig.plane.settings)
    assert rig.plane.addresses == addresses
    await assert_serves(rig)


@pytest.mark.plants_bug
async def test_a_step_that_a_reload_can_do_without_is_tried_again(rig: Rig, fail):
    left = fail(BackendWatch, "follow_pools", KeyError(), KeyError())
    await rig.plane.apply(rig.plane.settings)
    await eventually(lambda: not left)
    await assert_serves(rig)


async def test_discovery_and_probes_follow_the_pools_that_a_failed_reload_leaves(rig: Rig, fail):
    fail(Pool, "replace", KeyError())
    with pytest.raises(KeyError):
        await rig.plane.apply(rig.plane.settings)
    watches = rig.plane.backend_watch.prober._watches.values()
    assert [watch.pool for watch in watches] == [*rig.plane.pools.values()]
