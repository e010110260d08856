"""Plans made by hand, for what chance seldom brings about: the right fault at the right moment.

Owns: the plans and what each is about. Three hosts; which of them is primary, backup or neither is
the key's doing.
"""

from itertools import permutations

from meshlb.model import NodeName
from tests.sim.mesh.plan import Fault, Plan, Step, draw_plan
from tests.sim.mesh.variants import starting_plan

HOSTS = (NodeName("n0"), NodeName("n1"), NodeName("n2"))
FEW = (NodeName("n3"), NodeName("n4"))
"""Two more, who are cut off."""

KEY = 5
PRIMARY, BACKUP, OTHER = NodeName("n1"), NodeName("n0"), NodeName("n2")
"""Of that key, among these hosts (pins O2)."""

SENDS = 5
"""Commits and sends of a primary from a claim to the first word that its pin is agreed."""


def _plan(
    name: str,
    faults: tuple[Fault, ...],
    steps: tuple[Step, ...],
    *,
    seed: int = 0,
    hosts: tuple[NodeName, ...] = HOSTS,
    lasts_s: float = 12.0,
    is_single: bool = False,
) -> Plan:
    return Plan(
        seed=seed,
        hosts=hosts,
        lasts_s=lasts_s,
        replay=f"the scene {name!r}",
        profile="local",
        ttl_s=1_200.0,
        is_coded=False,
        log_entries_max=65_536,
        is_single=is_single,
        faults=faults,
        steps=steps,
    )


_ACROSS = tuple((one, other) for one in HOSTS for other in FEW)


def _meeting(name: str, fault: Fault, *, heal_s: float, seed: int) -> Plan:
    """A majority makes pins behind a cut, and `fault` befalls it before the two sides meet.

    Of some of these keys both holders are then of the other side, which has never heard of them.
    Each key is asked for once there, so that some are in every moment after the heal. The ways to
    that side are slow then, so that comparing tables takes much longer than exchanging markers.
    """
    ways = _ACROSS + tuple((other, one) for one, other in _ACROSS)
    made = (Step(5.5 + 0.005 * key, "request", HOSTS[key % 3], key) for key in range(300))
    asked = (Step(heal_s + 0.013 * key, "request", FEW[0], key) for key in range(300))
    slow = (Fault(heal_s, "slow", 4.0, ways=(way,), delay_s=0.2) for way in _ACROSS)
    return _plan(
        name,
        (Fault(2.0, "cut", heal_s - 2.0, ways=ways), fault, *slow),
        (*made, *asked),
        seed=seed,
        hosts=HOSTS + FEW,
        lasts_s=heal_s + 5.0,
        is_single=True,
    )


SCENES = {
    # A name leads each node to itself alone at first.
    "names-that-are-late": starting_plan(draw_plan(7)),
    # A node cut off from the primary pins without agreement, then all nodes lose power and start
    # alone: who finds the pin on its disk must know that nobody has agreed on it.
    "provisional-pins-on-all-disks": _plan(
        "provisional-pins-on-all-disks",
        (
            Fault(3.0, "cut", 1.1, ways=((OTHER, PRIMARY), (PRIMARY, OTHER))),
            Fault(3.99, "blackout", 0.1, is_power_lost=True),
            Fault(3.99, "cut", 7.0, ways=tuple(permutations(HOSTS, 2))),
        ),
        (Step(3.05, "request", OTHER, KEY),),
    ),
    # The same, but the nodes start together. So they copy a table, and none receives the pin as a
    # record, which would remind it of the missing agreement.
    "provisional-pins-in-a-copied-table": _plan(
        "provisional-pins-in-a-copied-table",
        (
            Fault(3.0, "cut", 1.1, ways=((OTHER, PRIMARY), (PRIMARY, OTHER))),
            Fault(3.99, "blackout", 0.1, is_power_lost=True),
        ),
        (Step(3.05, "request", OTHER, KEY),),
    ),
    # The primary answers its claimer and dies before it has told anybody else, then the claimer
    # dies as well: of the pin, only what the backup holds is left.
    "only-the-backup-has-it": _plan(
        "only-the-backup-has-it",
        (
            Fault(
                2.9998, "crash", 2.0, PRIMARY, points=SENDS, is_power_lost=True, is_disk_lost=True
            ),
            Fault(3.05, "crash", 2.0, OTHER, is_power_lost=True, is_disk_lost=True),
        ),
        (Step(3.0, "request", OTHER, KEY),),
        seed=2,  # With most seeds, other messages shift the point at which the primary dies.
    ),
    # A key is unpinned at a node that the backup hears at once and the primary a little later.
    # Meanwhile the primary moves the key, whose backend is down, and only the backup can tell it.
    "the-primary-has-not-heard-of-a-tombstone": _plan(
        "the-primary-has-not-heard-of-a-tombstone",
        (
            *(Fault(2.5, "backend", 8.0, backend=name) for name in ("s1", "s2", "s3")),
            Fault(4.4, "slow", 5.0, ways=((OTHER, PRIMARY),), delay_s=0.25),
        ),
        (
            Step(2.0, "request", OTHER, KEY),
            Step(4.5, "unpin", OTHER, KEY),
            Step(4.6, "request", PRIMARY, KEY),
        ),
    ),
    # All nodes start anew while they are apart, and each side is in sync by itself: what it found
    # on its disks no log tells.
    "both-sides-restart-behind-a-cut": _meeting(
        "both-sides-restart-behind-a-cut", Fault(7.5, "blackout", 0.3), heal_s=12.0, seed=8
    ),
    # One that has made some of the pins is gone when the sides meet, and its log with it.
    "a-primary-dies-behind-a-cut": _meeting(
        "a-primary-dies-behind-a-cut", Fault(7.2, "crash", 30.0, HOSTS[2]), heal_s=9.0, seed=8
    ),
}
