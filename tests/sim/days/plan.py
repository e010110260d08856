"""What happens in some days: clients come and go, members stop and start, and the network splits.

A plan is data, drawn from a seed: it can be printed, cut down and run again. Times are seconds
since its beginning.
"""

import math
from dataclasses import dataclass
from operator import attrgetter
from random import Random
from typing import Literal

from meshlb.model import NodeName
from tests.sim.days.applications import APPLICATIONS

MINUTE_S, HOUR_S, DAY_S = 60.0, 3_600.0, 86_400.0
TTLS_S = (MINUTE_S, 5 * MINUTE_S, 20 * MINUTE_S, HOUR_S, 8 * HOUR_S, DAY_S, DAY_S, 7 * DAY_S)
SIZES = (1, 2, 2, 3, 3, 3, 3, 4, 5)
PARTITIONED_SHARE = 0.7
CLIENTS = 10
VISITS_MAX = 5
TUNNEL_S_MAX = 6 * HOUR_S

Disk = Literal["own", "old", "empty"]


@dataclass(frozen=True)
class Change:
    """Something that happens to a member.

    A `snapshot` is the disk that an `old` start gets. The members that are `cut` reach only each
    other, until a `mend` brings them back.
    """

    at: float
    kind: Literal["stop", "crash", "start", "snapshot", "cut", "mend"]
    host: NodeName
    disk: Disk = "own"

    def __str__(self) -> str:
        disk = f" with its {self.disk} disk" if self.kind == "start" else ""
        return f"at {self.at:9.1f} s {self.kind} {self.host}{disk}"


@dataclass(frozen=True)
class Visit:
    """A request, or a tunnel, and the pause after it."""

    node: int
    """Selects one of the nodes that run at that time."""
    tunnel_s: float
    pause_s: float


@dataclass(frozen=True)
class Client:
    """The visits of one client."""

    number: int
    application: str
    ttl_s: float
    first_at: float
    visits: tuple[Visit, ...]
    is_unpinned: bool
    """Whether an operator unpins its key after the last visit."""

    def __str__(self) -> str:
        visits = ", ".join(
            (f"tunnel of {visit.tunnel_s:.0f} s" if visit.tunnel_s else "request")
            + f", pause of {visit.pause_s:.0f} s"
            for visit in self.visits
        )
        return (
            f"{self.number}: {self.application}, ttl {self.ttl_s:.0f} s,"
            f" from {self.first_at:.1f} s: {visits}{', unpinned' if self.is_unpinned else ''}"
        )


@dataclass(frozen=True)
class Plan:
    """One history."""

    seed: int
    hosts: tuple[NodeName, ...]
    changes: tuple[Change, ...]
    clients: tuple[Client, ...]
    is_busy: bool = False
    """Whether the members' logs are so long that they get trimmed, as at any site with traffic."""

    @property
    def replay(self) -> str:
        """The command that runs this plan again."""
        return f"make sim DAYS=1 SEED={self.seed}"


def draw_plan(seed: int) -> Plan:
    """Return the history of a seed."""
    rng = Random(f"{seed}/days")
    hosts = tuple(NodeName(f"n{number}") for number in range(rng.choice(SIZES)))
    changes = _draw_changes(rng, hosts)
    if len(hosts) > 1 and rng.random() < PARTITIONED_SHARE:
        changes = _with_partitions(rng, hosts, changes)
    clients = tuple(_draw_client(rng, number, changes) for number in range(CLIENTS))
    return Plan(seed, hosts, changes, clients, is_busy=rng.random() < 0.7)


def _between(rng: Random, least_s: float, most_s: float) -> float:
    """Return a duration of which each order of magnitude is equally likely."""
    return math.exp(rng.uniform(math.log(least_s), math.log(most_s)))


def _draw_changes(rng: Random, hosts: tuple[NodeName, ...]) -> tuple[Change, ...]:
    """Return one or two outages, in which some members or all stop, and start in any order."""

    def gap_s() -> float:
        return rng.choice((0.0, _between(rng, 1.0, MINUTE_S), _between(rng, MINUTE_S, DAY_S)))

    changes: list[Change] = []
    at = 7 * DAY_S  # Sessions of a week have begun by then; the time before costs little.
    for _ in range(rng.choice((1, 1, 2))):
        affected = rng.sample(hosts, rng.choice((len(hosts), rng.randint(1, len(hosts)))))
        at += _between(rng, HOUR_S, 2 * DAY_S)
        changes += [Change(at, "snapshot", host) for host in affected]
        at += _between(rng, MINUTE_S, 2 * DAY_S)
        for host in affected:
            changes.append(Change(at, rng.choice(("stop", "stop", "crash")), host))
            at += gap_s()
        at += rng.choice((_between(rng, 5.0, HOUR_S), _between(rng, HOUR_S, DAY_S)))
        # A majority with empty disks would found a new cluster, which refuses the old members.
        empty_left = len(hosts) // 2
        for host in rng.sample(affected, len(affected)):
            disks: list[Disk] = ["own", "own", "old"]
            disk = rng.choice([*disks, "empty"] if empty_left else disks)
            empty_left -= disk == "empty"
            changes.append(Change(at, "start", host, disk))
            at += gap_s()
    return tuple(changes)


def _with_partitions(
    rng: Random, hosts: tuple[NodeName, ...], outages: tuple[Change, ...]
) -> tuple[Change, ...]:
    """Return one or two partitions, either alone or around some change of the `outages`."""
    changes = list(outages) if rng.random() < 0.6 else []
    mended_at = 0.0
    for _ in range(rng.choice((1, 1, 2))):
        lasts_s = _between(rng, *rng.choice(((1.0, HOUR_S), (10 * MINUTE_S, 2 * DAY_S))))
        at = rng.choice(outages).at - rng.uniform(0.0, lasts_s)
        at = max(at, mended_at + _between(rng, 1.0, HOUR_S))
        mended_at = at + lasts_s
        for host in rng.sample(hosts, rng.randint(1, len(hosts) // 2)):
            changes += [Change(at, "cut", host), Change(mended_at, "mend", host)]
    return tuple(sorted(changes, key=attrgetter("at")))


def _draw_client(rng: Random, number: int, changes: tuple[Change, ...]) -> Client:
    """Return a client whose session is likely to be under way at one of the `changes`."""
    ttl_s = rng.choice(TTLS_S)

    def draw_visit() -> Visit:
        # Most faults need a use that is not written down, and then a pause of almost the ttl.
        almost_ttl_s = ttl_s - _between(rng, 2.0, ttl_s / 4)
        brief_s = _between(rng, 1.0, ttl_s / 4)
        pause_s = rng.choice((almost_ttl_s, almost_ttl_s, brief_s, rng.uniform(0.0, ttl_s)))
        tunnel_s = rng.uniform(0.0, min(rng.choice((0.3, 3.0)) * ttl_s, TUNNEL_S_MAX))
        return Visit(rng.randrange(12), tunnel_s if rng.random() < 0.25 else 0.0, pause_s)

    visits = tuple(draw_visit() for _ in range(rng.randint(2, VISITS_MAX)))
    anchors = [change for change in changes if change.kind in ("cut", "mend")]
    if not anchors or rng.random() < 0.4:
        anchors = [change for change in changes if change.kind != "snapshot"]
    change = rng.choice(anchors)
    # One of its later visits comes soon after the change; after a cut, perhaps the first one.
    earlier = visits[: rng.randrange(0 if change.kind == "cut" else 1, len(visits))]
    earlier_s = sum(visit.tunnel_s + visit.pause_s for visit in earlier)
    after_s = _between(rng, 1.0, rng.choice((MINUTE_S, ttl_s)))
    first_at = max(0.0, change.at + after_s - earlier_s)
    application = rng.choice(list(APPLICATIONS))
    return Client(number, application, ttl_s, first_at, visits, rng.random() < 0.2)
