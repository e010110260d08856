from collections import Counter
from contextlib import closing

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.admin.commands.overriding import override_states
from meshlb.cluster.backends.override_gossip import NEW_OVERRIDE_TOPIC
from meshlb.cluster.backends.overrides import ABSENT_S_MAX, OVERRIDES_MAX
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.pins import initial_sync as joining
from meshlb.core.membership.membership import Membership
from meshlb.core.pins.pin import Pin
from meshlb.errors import AdminError
from meshlb.model import (
    Address,
    BackendName,
    BackendState,
    MemberState,
    NodeName,
    PoolName,
    SessionKey,
)
from meshlb.net.reactor import Reactor
from meshlb.wire.messages import Rank
from tests.fakes.collaborators import Targets, bare_mesh
from tests.fakes.pins import DictStore
from tests.runtime.cluster.kit import Node, cluster, key_of, owners, proposal, until
from tests.tasks import running_tasks


async def test_three_members_form_one_view(nodes: list[Node]) -> None:
    assert all(node.is_synced for node in nodes)
    assert all(node.mesh.is_quorate for node in nodes)


async def test_where_the_address_of_a_node_leads_nowhere_both_sides_say_so() -> None:
    nowhere = Address("127.0.0.1", 1)
    a = Node("a")
    b = Node("b", join=[a.address], advertise=nowhere)
    async with running_tasks() as nursery:
        with capture_logs() as lines:
            await nursery.start(a.run)
            await nursery.start(b.run)
            await until(lambda: sum("check" in line for line in lines) == 2)
        assert all(node.sees_alive("a", "b") for node in (a, b))
    told = {(line["member"], line["address"]) for line in lines if "check" in line}
    assert told == {("a", str(nowhere)), ("b", str(nowhere))}


async def test_a_race_for_500_keys_has_one_winner_each_everywhere(nodes: list[Node]) -> None:
    answers: dict[SessionKey, list[Pin]] = {key_of(n): [] for n in range(500)}

    async def race(node: Node, key: SessionKey) -> None:
        answers[key].append(await node.mesh.table.claim(proposal(key, f"of-{node.mesh.name}")))

    # In waves: what is tested is agreement, not how long an overloaded machine may take.
    keys = list(answers)
    for start in range(0, len(keys), 25):
        async with trio.open_nursery() as racers:
            for key in keys[start : start + 25]:
                for node in nodes:
                    racers.start_soon(race, node, key)
                    racers.start_soon(race, node, key)
    agreed = {
        key: pins for key, pins in answers.items() if {pin.rank for pin in pins} == {Rank.QUORATE}
    }
    # A busy machine may not agree in time: those are counted, and told as what they are.
    unsettled = sum(node.mesh.counters.claims["provisional"] for node in nodes)
    assert len(answers) - len(agreed) <= unsettled
    for pins in agreed.values():
        assert len({pin.backend for pin in pins}) == 1
    assert len({pins[0].backend for pins in agreed.values()}) == 3
    await until(lambda: all(len(node.store) == 500 for node in nodes))
    for key, pins in agreed.items():
        assert {node.store[key].backend for node in nodes} == {pins[0].backend}
    assert all(node.mesh.pins.claims.counters.conflicts == 0 for node in nodes)


async def test_new_touched_and_removed_pins_reach_all_members(nodes: list[Node]) -> None:
    a, b, c = nodes
    key = key_of(1)
    planted = a.mesh.table.create_unclaimed(proposal(key, "s1"))
    await until(lambda: None not in (b.look_up(key), c.look_up(key)))
    found = b.look_up(key)
    assert found is not None
    assert found.backend == planted.backend
    b.mesh.table.touch(key, found, 6_000.0)
    await until(lambda: (a.look_up(key) or planted).expires_at > planted.expires_at + 5_000)
    assert c.mesh.table.unpin(key)
    assert not c.mesh.table.unpin(key)
    await until(lambda: a.look_up(key) is b.look_up(key) is None)


async def test_a_stopped_member_is_noticed_and_its_keys_are_kept(nodes: list[Node]) -> None:
    won = [await nodes[2].mesh.table.claim(proposal(key_of(n), "s1")) for n in range(50)]
    await nodes[2].stop()
    for node in nodes[:2]:
        await until(lambda node=node: node.states()["c"] is MemberState.DEAD)
        for number in range(50):
            pin = await node.mesh.table.claim(proposal(key_of(number), "s2"))
            assert pin.backend == won[number].backend
    fresh = await nodes[0].mesh.table.claim(proposal(key_of(99), "s2"))
    assert fresh.rank is Rank.QUORATE


async def test_a_member_that_leaves_is_gone_at_once(nodes: list[Node]) -> None:
    pin = await nodes[0].mesh.table.claim(proposal(key_of(1), "s1"))
    await nodes[0].mesh.leave()
    await until(lambda: nodes[1].states()["a"] is MemberState.LEFT)
    await until(lambda: nodes[2].states()["a"] is MemberState.LEFT)
    await nodes[0].stop()
    again = await nodes[1].mesh.table.claim(proposal(key_of(1), "s2"))
    assert again.backend == pin.backend


async def test_a_quiet_member_would_wait_for_no_peer_when_it_leaves(nodes: list[Node]) -> None:
    """Clients wait meanwhile in an upgrade, and a peer may hang by then."""
    await nodes[0].mesh.table.claim(proposal(key_of(1), "s1"))
    await until(lambda: all(len(node.store) == 1 for node in nodes))
    await until(lambda: not any(node.mesh.pins.has_unacknowledged() for node in nodes))


async def test_a_joining_member_has_the_whole_table_before_it_is_in_sync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(joining, "DISCOVERY_S_MAX", 120.0)  # It does not give up and begin alone.
    async with cluster("a", "b") as (nodes, nursery):
        for number in range(2_000):
            nodes[number % 2].mesh.table.create_unclaimed(
                proposal(key_of(number), f"s{number % 3}")
            )
        late = Node("c", join=[nodes[0].address])
        await nursery.start(late.run)
        await until(lambda: late.is_synced)
        assert len(late.store) == 2_000
        assert late.mesh.counters.pins_pulled >= 2_000
        await until(lambda: all(owners(node) == 3 for node in nodes))


async def test_a_restarted_member_takes_its_name_and_table_again() -> None:
    async with cluster("a", "b", "c") as (nodes, nursery):
        pin = await nodes[0].mesh.table.claim(proposal(key_of(1), "s1"))
        await nodes[2].stop()
        again = Node("c", join=[nodes[0].address], bind=nodes[2].address, pins=nodes[2].store)
        await nursery.start(again.run)
        await until(lambda: again.is_synced)
        found = again.look_up(key_of(1))
        assert found is not None
        assert found.backend == pin.backend
        await until(lambda: all(node.sees_alive("a", "b", "c") for node in (*nodes[:2], again)))


async def test_nodes_that_start_with_pins_from_their_disks_end_with_the_union() -> None:
    store = DictStore()
    alone = bare_mesh(NodeName("x"), cluster=None, store=store, reactor=Reactor())
    for number in range(30):
        alone.table.create_unclaimed(proposal(key_of(number), "s1"))
    pins = list(store.items())
    async with running_tasks() as nursery:
        nodes: list[Node] = []
        for index, name in enumerate("abc"):
            disk = dict(pins[index * 10 : index * 10 + 10])
            nodes.append(Node(name, join=[node.address for node in nodes], pins=disk))
        for node in nodes:
            await nursery.start(node.run)
        await until(lambda: all(owners(node) == 3 for node in nodes))
        await until(lambda: all(len(node.store) == 30 for node in nodes))


async def test_an_order_for_which_a_member_has_no_room_is_an_error() -> None:
    app, names = PoolName("app"), [BackendName(f"vm-{n}") for n in range(OVERRIDES_MAX)]
    async with cluster("a", "b") as ((a, b), _):
        b.mesh.overrides.make(app, names, BackendState.DRAINING, wall_ms=1)
        with pytest.raises(AdminError, match="is full at b"):
            await override_states(a.mesh, app, [BackendName("s1")], BackendState.DRAINING)


@pytest.mark.parametrize(
    ("owner", "fact", "value"),
    [
        (Membership, "voters", frozenset({"solo", "off"})),
        (Mesh, "is_quorate", False),
    ],
)
async def test_no_order_ends_while_a_member_cannot_vouch(monkeypatch, owner, fact, value) -> None:
    with closing(Reactor()) as reactor:
        mesh = bare_mesh(NodeName("solo"), cluster=None, store=DictStore(), reactor=reactor)
        mesh.overrides.targets.bind(Targets(lambda _: None))
        await mesh.set_backend_states("app", ["s1"], BackendState.MAINTENANCE)
        with monkeypatch.context() as patch:
            patch.setattr(owner, fact, value)
            mesh.review_overrides(ABSENT_S_MAX)
        assert mesh.overrides.all()
        mesh.review_overrides(ABSENT_S_MAX)
        assert not mesh.overrides.all()


async def test_an_operators_word_reaches_members_of_now_and_later() -> None:
    app, s1 = PoolName("app"), BackendName("s1")
    async with cluster("a", "b") as (nodes, nursery):
        receipt = await nodes[0].mesh.set_backend_states(app, [s1], BackendState.DRAINING)
        assert receipt.acknowledged == ("b",)
        assert not receipt.waiting_for
        assert all(node.overrides for node in nodes), "who has acknowledged it has heard it"
        assert [each.state for each in nodes[0].overrides] == [BackendState.DRAINING]
        await until(lambda: bool(nodes[1].overrides))
        await nodes[1].mesh.set_backend_states(app, [s1], BackendState.UP)
        await until(lambda: nodes[0].overrides[-1].state is BackendState.UP)
        late = Node("c", join=[nodes[1].address])
        await nursery.start(late.run)
        await until(lambda: bool(late.overrides))
        assert late.overrides[-1].state is BackendState.UP
        assert len(late.mesh.overrides.all()) == 1


async def test_another_member_applies_the_states_of_a_whole_pool_in_one_step() -> None:
    backends = [BackendName(f"s{number}") for number in range(30)]
    async with cluster("a", "b") as ((a, b), _):
        applied_before_each = list[int]()
        b.part.dispatcher.broadcasts.handle(
            NEW_OVERRIDE_TOPIC, lambda *_: applied_before_each.append(len(b.overrides))
        )
        await a.mesh.set_backend_states(PoolName("app"), backends, BackendState.UP)
        assert set(applied_before_each) == {len(backends)}


async def test_a_node_that_stands_alone_claims_at_itself_and_opens_no_socket() -> None:
    store = DictStore()
    reactor = Reactor()
    mesh = bare_mesh(NodeName("solo"), cluster=None, store=store, reactor=reactor)
    async with running_tasks(reactor.run) as nursery:
        await nursery.start(mesh.run)
        first = await mesh.table.claim(proposal(key_of(1), "s1"))
        second = await mesh.table.claim(proposal(key_of(1), "s2"))
        assert (first.backend, second.backend) == ("s1", "s1")
        assert first.rank is Rank.QUORATE
        assert mesh.readiness() == (True, "")
        assert [member.name for member in mesh.members()] == ["solo"]
        assert mesh.holders(key_of(1)) == ("solo", None)
        notes = mesh.pins.history.events_of(key_of(1))
        assert [note.what for note in notes] == ["pinned to s1 by solo, epoch 0"]


async def test_a_moved_pin_tells_its_history_on_every_node(nodes: list[Node]) -> None:
    key = key_of(7)
    first = await nodes[0].mesh.table.claim(proposal(key, "s1"))
    move = proposal(key, "s2")
    moved = await nodes[1].mesh.table.claim(
        type(move)(
            key=key,
            pool=move.pool,
            backend=move.backend,
            by=move.by,
            ttl_s=move.ttl_s,
            max_age_s=None,
            moved_from=first.backend,
            moved_from_epoch=first.epoch,
        )
    )
    assert (moved.backend, moved.epoch) == ("s2", 1)
    for node in nodes:
        await until(lambda node=node: node.look_up(key).epoch == 1)
        assert "to s2 by b, epoch 1" in node.mesh.pins.history.events_of(key)[-1].what
    assert len({node.mesh.holders(key) for node in nodes}) == 1


async def test_keys_spread_over_all_primaries(nodes: list[Node]) -> None:
    for number in range(90):
        nodes[0].mesh.table.create_unclaimed(proposal(key_of(number), "s1"))
    primaries = Counter(nodes[0].mesh.holders(key_of(number))[0] for number in range(90))
    assert set(primaries) == {"a", "b", "c"}


async def test_a_member_leaves_once_the_others_have_what_only_it_knew(
    nodes: list[Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshlb.cluster.mesh.FLUSH_S_MAX", 60.0)
    leaver, *others = nodes
    for number in range(10_000):
        leaver.mesh.table.create_unclaimed(proposal(key_of(number), "s1"))
    await leaver.mesh.leave()
    assert [len(node.store) for node in others] == [10_000] * 2
