"""A node without a cluster is asked as a member is."""

import trio

from meshlb.cluster.mesh import EMPTY_RECEIPT, Mesh
from meshlb.model import BackendName, BackendState, NodeName, PoolName
from meshlb.net.reactor import Reactor
from meshlb.wire.messages import Payload
from meshlb.wire.topics import Topic
from tests.fakes.collaborators import bare_mesh
from tests.fakes.pins import DictStore, a_key

SOLO = NodeName("solo")


def alone() -> Mesh:
    return bare_mesh(SOLO, cluster=None, store=DictStore(), reactor=Reactor())


async def test_it_is_the_majority_and_the_only_member() -> None:
    begun_at = trio.current_time()
    mesh = alone()
    assert [member.name for member in mesh.members()] == [SOLO]
    assert begun_at <= mesh.members()[0].since <= trio.current_time()
    assert (mesh.member_count, mesh.is_quorate) == (1, True)
    assert mesh.readiness() == (True, "")
    assert mesh.holders(a_key()) == (SOLO, None)


async def test_a_standalone_node_applies_overrides_without_waiting_for_peers() -> None:
    mesh = alone()
    assert await mesh.broadcasts.broadcast(Topic("any", Payload), Payload(b"")) == EMPTY_RECEIPT
    state = PoolName("app"), [BackendName("s1")], BackendState.DRAINING
    assert await mesh.set_backend_states(*state) == EMPTY_RECEIPT
    assert [override.state for override in mesh.overrides.all()] == [BackendState.DRAINING]
    both = BackendName("s1"), BackendName("s2")
    assert await mesh.set_backend_states(PoolName("app"), both, BackendState.UP) == EMPTY_RECEIPT
    assert [override.state for override in mesh.overrides.all()] == [BackendState.UP] * 2
    await mesh.leave()


async def test_a_standalone_node_has_no_member_to_forget() -> None:
    mesh = alone()
    assert not mesh.forget(SOLO)
    assert not mesh.forget(NodeName("other"))
