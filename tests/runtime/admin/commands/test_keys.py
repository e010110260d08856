"""Orders about secrets, as the admin API gives them to a node of a real mesh."""

import time

import pytest
import trio

from meshlb.core.configuration.keyring import KeyBook
from meshlb.errors import AdminError
from meshlb.model import ClusterSecret, NodeName
from meshlb.net.reactor import Reactor
from meshlb.wire.seal import key_id_of
from tests.fakes.collaborators import bare_mesh, key_commands
from tests.fakes.pins import DictStore
from tests.runtime.cluster.kit import SECRET, cluster, until

NEW = ClusterSecret(b"n" * 32)
OLD_ID, NEW_ID = key_id_of(SECRET), key_id_of(NEW)


async def refused(command: object) -> tuple[int, str]:
    with pytest.raises(AdminError) as caught:
        await command  # type: ignore[misc]  # a coroutine
    return caught.value.status, caught.value.code


async def test_each_step_returns_with_the_word_of_every_live_member() -> None:
    async with cluster("a", "b", "c") as (nodes, _):
        one, other = key_commands(nodes[0].mesh), key_commands(nodes[1].mesh)
        for step in (await one.install(NEW), await other.use(NEW_ID, force=False)):
            assert step.id == NEW_ID.hex()
            assert step.acknowledged == ("a", "b", "c")
            assert step.waiting_for == step.away == ()
        # It was taken at another node, which has heard from everybody first.
        await until(lambda: set(one.all()[0].members.values()) == {"sealing"})
        (new, old) = one.all()
        assert (new.id, new.sealing, old.sealing) == (NEW_ID.hex(), True, False)
        assert set(old.members.values()) == {"held"}
        assert (await one.remove(OLD_ID, force=False)).acknowledged == ("a", "b", "c")
        assert [key.id for key in one.all()] == [NEW_ID.hex()]


async def test_a_step_waits_for_words_that_another_node_has_heard_already() -> None:
    async with cluster("a", "b") as (nodes, nursery):
        ours, theirs = nodes[0].mesh.keys, nodes[1].mesh.keys
        assert ours is not None
        assert theirs is not None
        commands, before = key_commands(nodes[0].mesh), theirs.state
        await commands.install(NEW)
        ours.receive(NodeName("b"), before)

        async def hear_late() -> None:
            await trio.sleep(0.1)
            ours.receive(NodeName("b"), theirs.state)

        nursery.start_soon(hear_late)
        assert (await commands.use(NEW_ID, force=False)).acknowledged == ("a", "b")


async def test_a_member_that_died_is_named_and_keeps_a_removal_waiting() -> None:
    async with cluster("a", "b") as (nodes, _):
        commands = key_commands(nodes[0].mesh)
        await nodes[1].stop()
        await until(lambda: nodes[0].states()["b"].name == "DEAD")
        step = await commands.install(NEW)
        assert (step.acknowledged, step.waiting_for, step.away) == (("a",), (), ("b",))
        assert (await commands.use(NEW_ID, force=False)).away == ("b",)
        assert await refused(commands.remove(OLD_ID, force=False)) == (409, "in_use")
        assert (await commands.remove(OLD_ID, force=True)).acknowledged[0] == "a"


async def test_refused_orders_say_why() -> None:
    async with cluster("a") as (nodes, _):
        commands = key_commands(nodes[0].mesh)
        assert await refused(commands.use(NEW_ID, force=True)) == (404, "unknown_key")
        assert await refused(commands.remove(NEW_ID, force=True)) == (404, "unknown_key")
        assert await refused(commands.remove(OLD_ID, force=True)) == (409, "in_use")


async def test_a_node_that_stands_alone_has_no_secrets_to_rotate() -> None:
    commands = key_commands(
        bare_mesh(NodeName("solo"), cluster=None, store=DictStore(), reactor=Reactor())
    )
    assert commands.all() == ()
    assert await refused(commands.install(NEW)) == (409, "alone")


async def test_a_slow_clock_at_another_member_does_not_shorten_the_wait_for_cookies() -> None:
    async with cluster("a") as (nodes, _):
        mesh, slow = nodes[0].mesh, NodeName("slow")
        assert mesh.keys is not None
        then_ms = int((time.time() - 7_200) * 1_000)
        book = KeyBook.of((SECRET,)).install(NEW, by=slow, wall_ms=then_ms)
        mesh.keys.receive(slow, book.use_key(NEW_ID, by=slow, wall_ms=then_ms).state())
        ahead_s = {slow: -7_200.0}
        commands = key_commands(mesh, cookie_lifetime_s=lambda: 3_600, clock_ahead_s=ahead_s.get)
        assert await refused(commands.remove(OLD_ID, force=False)) == (409, "in_use")
        ahead_s[slow] = 0.0
        await commands.remove(OLD_ID, force=False)
