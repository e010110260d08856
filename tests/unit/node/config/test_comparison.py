"""Members compare the digests of their tables."""

import trio
from trio.testing import MockClock

from meshlb.node.config.comparison import SETTLE_S, TABLES, TABLES_MAX, TableComparison, TablesPage
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from tests.fakes.mesh import FakeMesh

OLD = {"listener.web": b"1", "pool.app": b"1"}
NEW = OLD | {"pool.app": b"2"}


class ComparingMember:
    """What the member `b` knows."""

    def __init__(self, own: dict[str, bytes], **others: dict[str, bytes]) -> None:
        self.mesh = FakeMesh("b", *others)
        self.comparison = TableComparison(self.mesh, own)
        self.hear(**others)

    def hear(self, **others: dict[str, bytes]) -> None:
        for name, digests in others.items():
            TableComparison(sender := FakeMesh(name), digests)
            sender.opened("b")
            for topic, payload, _ in sender.told:
                assert len(payload) <= PAYLOAD_BYTES_MAX
                self.mesh.hear(name, topic, payload)

    async def after(self, seconds: float) -> object:
        await trio.sleep(seconds)
        return self.comparison.settled_differences("abc")


async def test_the_member_that_differs_from_most_is_named_until_all_are_alike(
    autojump_clock: MockClock,
) -> None:
    scene = ComparingMember(OLD, a=NEW, c=OLD)
    assert await scene.after(SETTLE_S) == {"a": ("b", ["pool.app"])}
    scene.hear(a={"pool.app": b"3"})
    assert await scene.after(0) == {"a": ("b", ["pool.app"])}
    assert await scene.after(SETTLE_S) == {"a": ("b", ["listener.web", "pool.app"])}
    scene.hear(a=OLD)
    assert await scene.after(0) == {}


async def test_a_change_that_goes_from_node_to_node_is_not_reported(
    autojump_clock: MockClock,
) -> None:
    scene = ComparingMember(OLD, a=OLD, c=OLD)
    scene.hear(a=NEW)
    assert await scene.after(SETTLE_S - 1) == {}
    scene.comparison.set_own_digests(NEW)
    assert await scene.after(SETTLE_S - 1) == {}
    assert await scene.after(1) == {"c": ("a", ["pool.app"])}


async def test_members_that_are_gone_or_send_no_tables_are_not_compared(
    autojump_clock: MockClock,
) -> None:
    scene = ComparingMember(OLD, a={}, c=NEW)
    scene.mesh.lose("c")
    assert await scene.after(SETTLE_S) == {}


async def test_many_tables_travel_in_pages_and_too_many_are_ignored(
    autojump_clock: MockClock,
) -> None:
    many = {f"pool.{number}": b"12345678" for number in range(TABLES_MAX)}
    scene = ComparingMember(many, a=many | {"pool.9000": b""})
    for number, row in enumerate((many | OLD).items()):
        scene.mesh.hear("c", TABLES, TABLES.pack(TablesPage(not number, row[0] in OLD, (row,))))
    assert await scene.after(SETTLE_S) == {"b": ("a", ["pool.9000"])}
