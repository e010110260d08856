"""Datagrams that wait for a backend: how they share the buffer, their pace, and counted drops."""

import socket

import pytest
import trio

from meshlb.model import BackendState
from meshlb.proxy.listeners.udp_backlog import (
    BUFFER_BYTES_MAX,
    OVERHEAD_BYTES,
    Backlog,
    BacklogBuffer,
)
from meshlb.proxy.upgrade.flow_handover import adopt_flows, release_flows
from tests.runtime.proxy.listeners.udp_rig import (
    BY_ADDRESS,
    Port,
    UdpRig,
    running,
    send_while_stopped,
    start_again,
)
from tests.runtime.proxy.rig import eventually

LINES = [b"%04d" % number for number in range(600)]


@pytest.mark.parametrize("size", [0, 1_000, 60_000])
def test_one_flow_may_fill_the_buffer_but_has_to_make_room_for_others(size):
    drops = []
    buffer = BacklogBuffer(lambda: drops.append(None))
    first, second, quiet = (Backlog(buffer) for _ in range(3))
    fitting = BUFFER_BYTES_MAX // (size + OVERHEAD_BYTES)
    for backlog, count in (first, fitting + 1), (second, fitting), (quiet, 5):
        for _ in range(count):
            backlog.add(bytearray(size))
        assert len(first) + len(second) + len(quiet) == fitting
    assert len(quiet) == 5
    assert min(len(first), len(second)) > fitting / 3
    assert len(drops) == fitting + 6
    for backlog in (first, second, quiet):
        backlog.take_all()
    assert buffer.size_bytes == 0


async def send_before_claim(rig: UdpRig, lines: list[bytes]) -> Port:
    rig.table.answers = trio.Event()
    client, buffer = rig.client(), rig.plane.listeners.current[0].backlogs
    for line in lines:
        await rig.send(client, line)
    await eventually(lambda: buffer.size_bytes == len(lines) * (4 + OVERHEAD_BYTES))
    rig.table.answers.set()
    return client


async def test_a_first_burst_arrives_in_order_at_a_backend_with_a_small_queue(unhurried):
    async with running(pool=BY_ADDRESS, is_probed=False) as rig:
        backend = rig.backends["s1"]
        backend.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 50_000)
        client = await send_before_claim(rig, LINES)
        heard = [await backend.hear()]
        await rig.send(client, b"later")
        heard += [await backend.hear() for _ in LINES]
        assert heard == [*LINES, b"later"]
        assert len(rig.table.claims) == 1


@pytest.mark.parametrize("event", ["upgrade", "end of the flow", "stop", "drain", "maintenance"])
async def test_a_backlog_that_is_being_sent_survives(unhurried, event):
    async with running("s1", "s2", pool=BY_ADDRESS, is_probed=False) as rig:
        await send_before_claim(rig, LINES[:150])
        (listener,), backend = rig.plane.listeners.current, rig.backends["s1"]
        await backend.hear()
        if event == "upgrade":
            listener.park()
            adopt_flows(rig.plane, release_flows(rig.plane))
            listener.unpark()
        elif event == "end of the flow":
            listener.clients.cut()
        elif event == "stop":
            listener.stop_accepting()
        elif event == "drain":
            size_bytes = listener.backlogs.size_bytes
            rig.backend("s1").set_admin_state(BackendState.DRAINING)
            listener.leave_drained(rig.backend("s1"), lambda *_: True)
            assert listener.backlogs.size_bytes >= size_bytes - (4 + OVERHEAD_BYTES)
        else:
            rig.backend("s1").set_admin_state(BackendState.MAINTENANCE)
            backend = rig.backends["s2"]
        while await backend.hear() != LINES[149]:
            pass
        assert rig.plane.stats.counters.relayed_up_bytes == 150 * 4
        assert not rig.dropped


async def test_drops_of_the_kernel_just_before_a_reload_are_counted():
    async with running(is_probed=False) as rig:
        (listener,) = rig.plane.listeners.current
        listener.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        rig.send_at_once(rig.client(), *[bytes(3_000)] * 10)
        listener.set_socket(listener.sock)
        await rig.backends["s1"].hear()
        assert rig.dropped == {"unread": 10 - rig.plane.stats.counters.relayed_up_bytes // 3_000}


async def test_replies_that_overflow_the_socket_of_a_flow_are_counted_once():
    async with running(is_probed=False) as rig:
        client, backend = rig.client(), rig.backends["s1"]
        await rig.exchange(client, "s1")

        def accounted() -> int:
            return rig.plane.stats.counters.relayed_down_bytes // 30_000 + rig.dropped.get(
                "unread", 0
            )

        for sent in (200, 400):
            with socket.fromfd(backend.sock.fileno(), socket.AF_INET, socket.SOCK_DGRAM) as sock:
                for _ in range(200):
                    sock.sendto(bytes(30_000), backend.peer)
            await eventually(lambda sent=sent: accounted() == sent)
            assert rig.plane.listeners.current[0].flows  # This takes the flow from the C code.


async def test_a_flow_that_is_cut_counts_the_backlog_that_it_cannot_send_at_once(unhurried):
    async with running(pool=BY_ADDRESS, is_probed=False) as rig:
        await send_before_claim(rig, LINES)
        await rig.backends["s1"].hear()
        rig.plane.listeners.current[0].clients.cut()
        assert (
            rig.dropped["waiting"]
            == len(LINES) - rig.plane.stats.counters.relayed_up_bytes // 4
            > 0
        )


async def test_a_flow_with_replies_keeps_few_datagrams_and_sends_them_at_once(unhurried):
    async with running(is_probed=False) as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        await send_while_stopped(rig, client, *LINES[:200])
        for line in LINES[200:300]:
            await rig.send(client, line)
        await eventually(lambda: rig.dropped == {"waiting": 300 - 256})
        assert await start_again(rig).hear() == LINES[0]
        assert rig.plane.listeners.current[0].backlogs.size_bytes == 0


async def test_a_held_flow_sends_nothing_to_the_closed_port_after_an_upgrade(unhurried):
    async with running(is_probed=False) as rig:
        (listener,) = rig.plane.listeners.current
        await send_while_stopped(rig, rig.client(), *LINES[:3])
        listener.park()
        sent_bytes = rig.plane.stats.counters.relayed_up_bytes
        adopt_flows(rig.plane, release_flows(rig.plane))
        listener.closed_ports.clear()  # A new process knows of none.
        listener.unpark()
        assert rig.plane.stats.counters.relayed_up_bytes == sent_bytes
        assert await start_again(rig).hear() == LINES[0]


async def test_drops_of_the_kernel_during_an_upgrade_are_counted():
    async with running(is_probed=False) as rig:
        (listener,) = rig.plane.listeners.current
        listener.park()
        messages = release_flows(rig.plane)
        with listener.sock as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
            rig.send_at_once(rig.client(), *[bytes(3_000)] * 10)
            listener.set_socket(sock.dup())  # A new process does so.
        adopt_flows(rig.plane, messages)
        listener.unpark()
        await rig.backends["s1"].hear()
        assert rig.dropped == {"unread": 10 - rig.plane.stats.counters.relayed_up_bytes // 3_000}
