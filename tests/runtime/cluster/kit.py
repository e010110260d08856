"""Members on loopback sockets in one trio process, with tables in dicts."""

import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import trio

from meshlb.cluster.mesh import ClusterMember
from meshlb.cluster.options import ClusterOptions
from meshlb.cluster.secrets import ClusterKeys
from meshlb.cluster.transport.link_handshake import run_handshake
from meshlb.config.values.kinds import DnsSeed
from meshlb.core.membership.timings import LOCAL, Timings
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.model import (
    Address,
    BackendName,
    BootId,
    KeySource,
    MemberState,
    NodeName,
    PoolName,
    SessionKey,
)
from meshlb.net.reactor import Reactor
from meshlb.net.tls.between_nodes import MutualTls
from meshlb.wire.codec import encode
from meshlb.wire.handshake import EPHEMERAL_KEY_BYTES, Identity, Initiator, SecureStream
from meshlb.wire.messages import BackendOverride, Message, Ping
from meshlb.wire.seal import Keyring, cluster_label
from tests.fakes.collaborators import bare_mesh
from tests.fakes.pins import DictStore
from tests.tasks import running_tasks

SECRET = b"s" * 32
FREE = Address("127.0.0.1", 0)
PATIENCE_S = 60.0
"""How long a test waits for what must happen; it never asserts how fast."""
FAKE_PEER = NodeName("slow")
FAKE_PEER_BOOT = BootId(77)
"""The name and boot id of the member that a test plays with `connect`."""


class Node:
    """A mesh and its store; `stop` is a crash: nothing more is said."""

    def __init__(
        self,
        name: str,
        *,
        join: Sequence[Address | DnsSeed] = (),
        secrets: tuple[bytes, ...] = (SECRET,),
        cluster: str = "shop",
        bind: Address = FREE,
        advertise: Address | None = None,
        pins: dict[SessionKey, Pin] | None = None,
        data_dir: Path | None = None,
        is_strict: bool = False,
        last_contact: float | None = None,
        tls: MutualTls | None = None,
        timings: Timings = LOCAL,
    ) -> None:
        self.store = DictStore()
        for key, pin in (pins or {}).items():
            self.store.put(key, pin)
        self.overrides: list[BackendOverride] = []
        self._reactor = Reactor()
        self.options = ClusterOptions(
            name=cluster,
            bind=bind,
            advertise=advertise,
            join=tuple(join),
            secrets=secrets,
            timings=timings,
            is_strict=is_strict,
            tls=tls,
        )
        self.mesh = bare_mesh(
            NodeName(name),
            reactor=self._reactor,
            cluster=self.options,
            store=self.store,
            data_dir=data_dir,
            last_contact=last_contact,
            on_override=self.overrides.append,
        )
        self._scope = trio.CancelScope()
        self._stopped = trio.Event()

    @property
    def keys(self) -> ClusterKeys:
        assert self.mesh.keys is not None
        return self.mesh.keys

    @property
    def address(self) -> Address:
        return self.mesh.membership.me.address

    @property
    def part(self) -> ClusterMember:
        """What it has because it is in a cluster."""
        assert self.mesh._member is not None
        return self.mesh._member

    def dropped(self, key: SessionKey) -> None:
        """As the sweep drops what was dead for long."""
        self.mesh.pins.buckets.replace(key, self.store.pop(key), None)

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        async with running_tasks() as nursery:
            with self._scope:
                nursery.start_soon(self._reactor.run)
                await self.mesh.run(task_status=task_status)
        self._reactor.close()
        self._stopped.set()

    async def stop(self) -> None:
        self._scope.cancel()
        await self._stopped.wait()

    def sealed_ping_to(self, other: Node) -> bytes:
        """A datagram of this node that it never sent by itself; authentic once."""
        return self.part.port._sealer.seal(encode([Ping(2**40, other.mesh.name)]))

    def look_up(self, key: SessionKey) -> Pin | None:
        return self.mesh.table.look_up(key, self.mesh.clock.now())

    def states(self) -> dict[str, MemberState]:
        return {member.name: member.state for member in self.mesh.members()}

    def sees_alive(self, *names: str) -> bool:
        return self.states() == dict.fromkeys(names, MemberState.ALIVE)

    @property
    def is_synced(self) -> bool:
        return self.mesh.readiness()[0]


@asynccontextmanager
async def cluster(
    *names: str, is_strict: bool = False, timings: Timings = LOCAL
) -> AsyncIterator[tuple[list[Node], trio.Nursery]]:
    """Nodes that all see each other alive and in sync, and the nursery they run in."""
    if len(names) == 1:  # A lone node first waits for as long as others may take to contact it.
        timings = replace(timings, contact_max_s=timings.contact_first_s)
    async with running_tasks() as nursery:
        nodes: list[Node] = []
        for name in names:
            seeds = [node.address for node in nodes]
            node = Node(name, join=seeds, is_strict=is_strict, timings=timings)
            nodes.append(node)
            await nursery.start(node.run)
        await until(lambda: all(n.sees_alive(*names) and owners(n) == len(names) for n in nodes))
        yield nodes, nursery


def owners(node: Node) -> int:
    """How many members are in sync, by the view of `node`."""
    return sum(member.synced for member in node.mesh.members())


async def until(is_so: Callable[[], bool]) -> None:
    """Wait for what must happen."""
    with trio.fail_after(PATIENCE_S):
        while not is_so():  # noqa: ASYNC110 - what is waited for sets no event
            await trio.sleep(0.005)


def key_of(number: int) -> SessionKey:
    """Keys that spread over all slots."""
    return SessionKey((number * 0x9E3779B97F4A7C15F39CC0605CEDC835 % 2**128).to_bytes(16, "big"))


def proposal(key: SessionKey, backend: str) -> Proposal:
    return Proposal(
        key=key,
        pool=PoolName("app"),
        backend=BackendName(backend),
        by=KeySource.HEADER,
        ttl_s=600.0,
        max_age_s=None,
    )


async def connect(node: Node) -> tuple[trio.SocketStream, SecureStream]:
    """A stream to `node` in the hands of the test, as a member that nobody has heard of."""
    stream = await trio.open_tcp_stream(node.address.host, node.address.port)
    me = Identity(FAKE_PEER, FAKE_PEER_BOOT, FREE)
    side = Initiator(
        me,
        keyring=Keyring((SECRET,)),
        label=cluster_label("shop"),
        ephemeral=secrets.token_bytes(EPHEMERAL_KEY_BYTES),
    )
    established = await run_handshake(stream, side, lambda peer: None)
    assert isinstance(established, SecureStream)
    return stream, established


async def say(stream: trio.SocketStream, established: SecureStream, *messages: Message) -> None:
    await stream.send_all(established.sealer.seal(encode(messages)))
