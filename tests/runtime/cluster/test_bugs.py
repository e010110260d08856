"""A bug outside the state machines costs a member one message, one answer or one link."""

import errno
from unittest.mock import Mock

import pytest
import trio

from meshlb.cluster.transport.link import Link
from meshlb.core.membership.ties import UNREACHED, TieReport
from meshlb.logs.bugs import bugs
from meshlb.model import BootId
from meshlb.net.containment import FatalError
from meshlb.wire.messages import BEST_EFFORT_NUMBER, Broadcast, Payload
from meshlb.wire.refusal import Refusal
from meshlb.wire.topics import Topic
from tests.runtime.cluster.kit import Node, cluster, key_of, proposal, until

pytestmark = pytest.mark.plants_bug

NEWS = Topic("news", Payload)


def fail(*_):
    raise ZeroDivisionError


def plant_once(monkeypatch, owner, name, error=ZeroDivisionError):
    def fail_once(*_):
        monkeypatch.undo()
        raise error

    monkeypatch.setattr(owner, name, fail_once)


async def expect_agreement(nodes: list[Node]) -> None:
    await until(lambda: bool(bugs.all()))
    await nodes[0].mesh.table.claim(proposal(key_of(2), "s1"))
    await until(lambda: all(node.look_up(key_of(2)) for node in nodes))


async def test_a_broadcast_whose_handler_raises_is_unconfirmed_and_the_link_stays(nodes):
    a, b, _ = nodes
    b.mesh.broadcasts.handle(NEWS, fail)
    receipt = await a.mesh.broadcasts.broadcast(NEWS, Payload(b"x"), timeout_s=0.3)
    assert "b" in receipt.waiting_for
    await expect_agreement(nodes)
    assert [bug.part for bug in bugs.all()] == ["messages between members"]


async def test_a_bug_in_the_membership_is_fatal_after_a_tie_report_too(nodes, monkeypatch):
    a, b, _ = nodes
    payload = UNREACHED.pack(TieReport(b.mesh.name, (), has_majority=True, pools=1))
    plant_once(monkeypatch, a.mesh.membership, "receive_tie_report", ValueError)
    with pytest.raises(FatalError):
        a.mesh.broadcasts.receive(
            b.mesh.name, BootId(1), Broadcast(BEST_EFFORT_NUMBER, UNREACHED.name, payload)
        )


async def test_a_bug_in_the_membership_is_fatal_after_meeting_a_seed_too(nodes, monkeypatch):
    a, b, _ = nodes
    plant_once(monkeypatch, a.mesh.membership, "on_seed_met")
    with pytest.raises(FatalError):
        a.part.dispatcher.on_dial_refused(b.address, Refusal.LINKED, is_peer_synced=None)


async def test_the_callback_of_one_claim_does_not_end_the_member_loop(nodes):
    nodes[0].mesh.table.claim_soon(proposal(key_of(1), "s1"), fail)
    await expect_agreement(nodes)


async def test_a_watcher_of_the_view_that_raises_does_not_skip_the_next_one(nodes):
    a, _, c = nodes
    first, second = Mock(), Mock()
    a.mesh.watch_view(first)
    a.mesh.watch_view(second)
    first.side_effect = ZeroDivisionError
    await c.mesh.leave()
    await until(lambda: bool(bugs.all()))
    assert second.call_count == first.call_count > 1


async def test_a_sensor_that_raises_does_not_end_the_member(nodes):
    nodes[0].mesh.fitness.add_sensor(fail)
    await expect_agreement(nodes)


async def test_a_datagram_that_raises_does_not_close_the_port(nodes, monkeypatch):
    counters = nodes[0].mesh.counters
    plant_once(monkeypatch, nodes[0].mesh.fitness, "consume_path_test")
    await expect_agreement(nodes)
    before = counters.datagrams_received
    await until(lambda: counters.datagrams_received > before)


async def test_a_pin_whose_frame_cannot_be_sent_arrives_on_the_next_link(nodes, monkeypatch):
    plant_once(monkeypatch, Link, "send_encoded")
    await nodes[0].mesh.table.claim(proposal(key_of(1), "s1"))
    await until(lambda: all(node.look_up(key_of(1)) for node in nodes))
    assert bugs.all()


async def test_the_cluster_port_accepts_again_after_an_unexpected_error(monkeypatch):
    plant_once(monkeypatch, trio.SocketListener, "accept", OSError(errno.EIO, "planted"))
    async with cluster("a", "b") as (nodes, _):
        await expect_agreement(nodes)
