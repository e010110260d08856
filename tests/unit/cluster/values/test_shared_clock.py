"""Members that use one clock, whatever their wall clocks show."""

from pathlib import Path
from typing import Any

import msgpack
import pytest
import trio

from meshlb.cluster.values.shared_clock import (
    STARTUP_WAIT_S_MAX,
    TIME_TOPIC,
    SharedClock,
)
from meshlb.core.clock.cluster_clock import READING_MAX, ClockPeers
from meshlb.core.clock.expiries import EXPIRY_MS_MAX, SavedClock, with_shifted_expiry
from meshlb.model import NodeName
from meshlb.store.values.clock_file import migrated_time
from meshlb.wire.topics import PayloadCodec
from meshlb.wire.values import Value
from tests.fakes.mesh import FakeMesh
from tests.tasks import running_tasks

VOTERS = [*map(NodeName, "abc")]
NOW_MS, FAST_MS = 1_000_000, 9_000_000


class Member(FakeMesh):
    """One of three voters, with a wall clock of its own."""

    count = 3

    def __init__(self, name: str, wall_ms: int, folder: Path, **options: Any) -> None:
        super().__init__(name, "other")
        self.clock = SharedClock(
            self,  # type: ignore[arg-type]  # alike
            lambda: wall_ms,
            peers=lambda: ClockPeers(VOTERS, dict.fromkeys(VOTERS, True)),
            stored=migrated_time(folder / name, 0),
            **{"has_values": lambda: False, "changes": lambda: 0} | options,
        )

    def greet(self, other: Member) -> None:
        self.opened(other.name)
        for topic, payload, _ in self.told[-1:]:
            other.hear(self.name, topic, payload)


async def test_a_joining_member_adopts_the_clusters_clock(
    autojump_clock: trio.testing.MockClock, tmp_path: Path
) -> None:
    first, fast = Member("a", NOW_MS, tmp_path), Member("c", FAST_MS, tmp_path)
    Member("b", NOW_MS, tmp_path).greet(first)
    seen: list[int] = []
    fast.clock.on_change.subscribe(lambda *_: seen.append(fast.clock.now_ms()))
    fast.greet(first)
    first.greet(fast)
    assert seen == [first.clock.now_ms()] == [NOW_MS]


async def test_a_node_waits_for_clock_agreement_up_to_a_timeout(
    autojump_clock: trio.testing.MockClock, tmp_path: Path
) -> None:
    member = Member("a", NOW_MS, tmp_path)
    await member.clock.wait_until_set()
    assert trio.current_time() == pytest.approx(STARTUP_WAIT_S_MAX, abs=0.02)
    assert member.clock.frame.is_guess


@pytest.mark.parametrize("damage", [None, b"", b"\x93\x01", bytes(20)])
async def test_the_time_continues_from_its_file_unless_that_is_damaged(
    autojump_clock: trio.testing.MockClock, tmp_path: Path, damage: bytes | None
) -> None:
    saved = PayloadCodec(SavedClock).pack(SavedClock(1, NOW_MS, NOW_MS))
    (tmp_path / "a").write_bytes(saved if damage is None else damage)
    stored = migrated_time(tmp_path / "a", 5)
    assert stored.known.last_ms == (NOW_MS if damage is None else 0)
    assert stored.certain_ms == (NOW_MS if damage is None else 5)


@pytest.mark.parametrize(
    "said",
    [1, [1, 1, None], [1, 99, float("inf")], [1, 99, 1e300], [1, [1, READING_MAX + 1, 1], 1]],
)
async def test_a_malformed_clock_message_changes_nothing(
    autojump_clock: trio.testing.MockClock, tmp_path: Path, said: object
) -> None:
    member = Member("a", NOW_MS, tmp_path)
    member.hear("b", TIME_TOPIC, msgpack.packb(said))
    assert (member.clock.frame.is_guess, member.clock.now_ms()) == (True, NOW_MS)


@pytest.mark.parametrize(("changes_per_s", "saves"), [(0, 2), (1, 8)])
async def test_the_time_is_saved_less_often_only_while_no_value_changes(
    autojump_clock, tmp_path, changes_per_s, saves
) -> None:
    def changes() -> int:
        return int(changes_per_s * trio.current_time())

    clock = Member("a", NOW_MS, tmp_path, has_values=lambda: True, changes=changes).clock
    saved: list[object] = []
    clock.on_change.subscribe(lambda *time: saved.append(time))
    async with running_tasks(clock._save_periodically):
        await trio.sleep(250)
    assert len(saved) == saves


def test_a_moved_expiry_can_still_be_stored() -> None:
    assert with_shifted_expiry(Value(b"", EXPIRY_MS_MAX), 5).expires_at_ms == EXPIRY_MS_MAX
