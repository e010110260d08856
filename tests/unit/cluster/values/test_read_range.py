"""What a backup reads at a voter that has missed changes, and has no reason to suspect that."""

import random
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest
import trio

from meshlb.cluster.member_loop import RealTimeLoop
from meshlb.cluster.values.replicated_values import (
    RANGE_KEYS_MAX,
    ReplicatedValues,
    ValueSizeLimits,
)
from meshlb.cluster.values.rounds import ValueRounds
from meshlb.core.clock.expiries import TimeFrame
from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.events import MembersChanged, PeerConnected, PeerMessages
from meshlb.core.consensus.state import LocalMember
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.model import NodeName
from meshlb.net.job_thread import JobThread
from meshlb.net.reactor import Reactor
from meshlb.store.values.lmdb_values import LmdbValues
from meshlb.wire.values import Voter
from tests.fakes.collaborators import ignore
from tests.fakes.records import KEYRING
from tests.tasks import running_tasks

VOTERS = tuple(Voter(NodeName(name), store) for store, name in enumerate("abc", 1))
NOW_MS = 1_000


class Member:
    """A voter, and its stream to the only other one that runs."""

    peer: Member

    def __init__(self, voter: Voter, store: LmdbValues, loop: RealTimeLoop, thread: Any) -> None:
        self.name, self.store = voter.name, store
        local = LocalMember(store, random.Random(1), voter.name)
        local.state.store, local.state.voters, local.state.number = voter.store, VOTERS, 1
        local.save()
        self.values = ReplicatedValues(
            ValueRounds(
                Agreement(voter.name, store, store, random.Random(1)),
                store,
                streams=self,  # type: ignore[arg-type]  # it has all that values use
                loop=loop,
                thread=thread,
                on_behind=ignore,
                on_ahead=ignore,
                wall_ms=lambda: NOW_MS,
            ),
            ValueSizeLimits(1 << 30, 1 << 20),
        )

    def send(self, peer: NodeName, message: Any) -> None:
        if peer == self.peer.name:
            self.peer.values.rounds.receive(PeerMessages(self.name, (message,)))

    def flush(self) -> None:
        pass

    def accept(self, counter: int, values: dict[bytes, Value | None]) -> None:
        """Store values as if the third voter had written them."""
        ballot = Ballot((1 << 43) + counter, VOTERS[2].store)
        for key, value in values.items():
            self.store.put(key, Record(ballot, ballot, value))
        self.store.commit()

    async def ranges(self) -> list[list[tuple[bytes, Value | None]]]:
        found = [await self.values.read_range(None)]
        while found[-1].upto is not None:
            found.append(await self.values.read_range(found[-1].upto))
        return [each.values for each in found]


@asynccontextmanager
async def two_of_three(folder: Path) -> AsyncIterator[tuple[Member, Member]]:
    with ExitStack() as stack:
        loop = RealTimeLoop(reactor := stack.enter_context(closing(Reactor())))
        stores = [stack.enter_context(closing(LmdbValues(folder / it, KEYRING))) for it in "ab"]
        a, b = (Member(*it, loop, JobThread(reactor)) for it in zip(VOTERS, stores, strict=False))
        a.peer, b.peer = b, a
        async with running_tasks(reactor.run, loop.run, a.values.rounds.run, b.values.rounds.run):
            for each in (a, b):
                live = frozenset((a.name, b.name))
                each.values.rounds.receive(
                    MembersChanged(live, 3, may_found=False, has_majority=True)
                )
                each.values.rounds.receive(PeerConnected(each.peer.name))
            while True:
                await trio.sleep(0.01)
                if all(it.values.consensus.has_all_keys and it.values.is_final for it in (a, b)):
                    break
            yield a, b


@pytest.mark.parametrize("is_guess", [False, True])
async def test_ranges_have_the_changes_that_this_voter_has_missed(
    tmp_path: Path, is_guess: bool
) -> None:
    keys = [b"%04d" % number for number in range(6 * RANGE_KEYS_MAX)]
    changes: dict[bytes, Value | None] = {key: Value(key) for key in keys}
    changes |= dict.fromkeys(keys[10 : 2 * RANGE_KEYS_MAX + 10])
    async with two_of_three(tmp_path) as (asked, other):
        asked.accept(2, dict.fromkeys(keys[::2], Value(b"outdated")))
        other.accept(4, changes)
        asked.values.rounds.frame = TimeFrame(is_guess=is_guess)
        found = [each for values in await asked.ranges() for each in values]
    assert found == [(key, None if is_guess else value) for key, value in changes.items() if value]


async def test_a_range_has_few_large_values_and_their_expiries_as_dates(tmp_path: Path) -> None:
    large = bytes(600_000)
    async with two_of_three(tmp_path) as (asked, other):
        asked.values.rounds.frame = TimeFrame(offset_ms=500)
        other.accept(2, dict.fromkeys((b"a", b"b", b"c"), Value(large, 10**9 + 500)))
        other.accept(2, {b"expired": Value(b"", NOW_MS + 499)})
        value = Value(large, 10**9)
        assert await asked.ranges() == [[(b"a", value), (b"b", value)], [(b"c", value)]]
