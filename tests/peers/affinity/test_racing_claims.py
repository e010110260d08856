"""New keys asked at several nodes at the same moment, while the cluster changes under them.

`MESHLB_RACES=5000` has 5,000 keys or more during each change.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.peers.conftest import StartMesh
from tests.peers.harness.background import IsOver, in_background
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import HEADER, Node
from tests.peers.harness.race import Race
from tests.peers.harness.views import assert_one_answer_each, total

KEYS = int(os.environ.get("MESHLB_RACES", "300"))
KEYS_MAX = 20_000


def race_while(race: Race, word: str, change: Callable[[], None]) -> int:
    """Race for `KEYS` keys or more, until `change` is over; returns for how many."""
    before = len(race.answered)

    def keys(is_over: IsOver) -> Iterator[str]:
        for number in range(KEYS_MAX):
            if number >= KEYS and is_over():
                return
            yield f"{word}-{number}"

    with in_background(lambda is_over: race.run(keys(is_over))):
        wait_until(lambda: len(race.answered) > before + 100, "the race is on")
        change()
    return len(race.answered) - before


def test_races_agree_while_nodes_join_leave_and_die(start_mesh: StartMesh, tmp_path: Path) -> None:
    mesh = start_mesh(nginx=3, sticky=[HEADER])
    newcomer = Node("lb-4", tmp_path / "lb-4")
    newcomer.write_config(mesh.plan, mesh.nodes)
    leaver, victim = mesh.nodes[:2]
    serving = list(mesh.nodes)
    race = Race(lambda: [node.door for node in serving])

    def join_and_leave() -> None:
        newcomer.start_and_wait()
        serving.append(newcomer)
        serving.remove(leaver)
        assert leaver.terminate() == 0

    def kill() -> None:
        serving.remove(victim)
        victim.kill()
        for node in serving:
            wait_until(lambda node=node: node.members()[victim.name] == "dead", "known to be dead")

    for word, change in (("joining and leaving", join_and_leave), ("a SIGKILL", kill)):
        began_at = time.monotonic()
        keys = race_while(race, word, change)
        rate = keys / (time.monotonic() - began_at)
        print(f"{word}: {keys:,} keys, {rate:,.0f}/s, {len(race.disagreed())} answered by two")

    assert total(serving, "conflict") == 0
    # What primary and backup could not agree on in time is counted, and may differ until they have.
    excused = total(serving, "provisional")
    assert_one_answer_each(race.answered, serving)
    later = Race(race.doors, at_once=1)
    asyncio.run(later.run(list(race.answered)))
    moved = {
        key: (before, later.answered[key])
        for key, before in race.answered.items()
        if not set(before) >= set(later.answered[key])
    }
    print(f"{len(moved)} keys have moved since, {excused:.0f} claims had ended without agreement")
    assert len(moved) <= excused, moved
