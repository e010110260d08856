"""While the store cannot be written, a worker sees no pins, and its claims stand in for them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

from meshlb.cluster.mesh import Mesh
from meshlb.core.affinity.pins.version_pins import version_name
from meshlb.core.pins.pin import INQUIRY_BACKEND, inquiry_key
from meshlb.model import KeySource, NodeName, PoolName
from meshlb.net.reactor import Reactor
from tests.fakes.collaborators import bare_mesh
from tests.fakes.pins import DictStore, a_key, a_pin
from tests.runtime.cluster.kit import proposal
from tests.tasks import running_tasks


@asynccontextmanager
async def node_with_pin(*, expires_in_s: float) -> AsyncIterator[Mesh]:
    store = DictStore()
    reactor = Reactor()
    mesh = bare_mesh(NodeName("solo"), cluster=None, store=store, reactor=reactor)
    async with running_tasks(reactor.run) as nursery:
        await nursery.start(mesh.run)
        expires_at = mesh.clock.now() + expires_in_s
        store.put(a_key(), a_pin("s1", by=KeySource.HEADER, expires_at=expires_at))
        store.quota.is_disk_failing = True
        yield mesh


async def test_a_claim_counts_as_a_use() -> None:
    async with node_with_pin(expires_in_s=300) as mesh:
        await mesh.table.claim(proposal(a_key(), "s2"))
        assert mesh.table.look_up(a_key(), mesh.clock.now() + 400).backend == "s1"


async def test_a_split_learns_the_pool_of_an_issued_id() -> None:
    async with node_with_pin(expires_in_s=300) as mesh:
        asked = proposal(a_key(7), version_name(PoolName("other")))
        pin = await mesh.table.claim(replace(asked, by=KeySource.COOKIE, session_keys=(a_key(),)))
        assert (pin.backend, pin.by) == (version_name(PoolName("app")), KeySource.HEADER)


async def test_an_inquiry_finds_a_learned_id_in_its_grace_period() -> None:
    async with node_with_pin(expires_in_s=-20) as mesh:
        pin = await mesh.table.claim(proposal(inquiry_key(a_key()), INQUIRY_BACKEND))
        assert pin.backend == "s1"
