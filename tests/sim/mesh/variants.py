"""Variants of a plan: a witness, restarts into another release, a sick host, trouble at starts.

Owns: what is done to the plan of a seed. Must not know: how anything of it is done.
"""

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Final, Literal

from meshlb.model import Address, NodeName
from meshlb.wire.versions import OUR_VERSIONS, Feature
from tests.sim.mesh.plan import BACKENDS, FIRST_FAULT_S, Fault, Names, Plan, Step

FIRST_S: Final = 6.0
"""By then all are in sync, and some sessions have begun."""

AFTER_S: Final = 30.0
"""For how long the hosts are watched: longer than any time-out that might let one in."""

PORT: Final = 7946


Direction = Literal["up", "down"]
"""From the last release to today's program, or back."""

LAST_RELEASE: Final = replace(
    OUR_VERSIONS,
    features=OUR_VERSIONS.features & ~(Feature.MOVES | Feature.BLOCKS | Feature.DIRECT_PINS),
)
"""What 0.10.0 announces."""

DOWN_S: Final = 0.8
"""How long a restart takes at the least."""


def witnessed_plan(plan: Plan) -> Plan:
    """The same with another host, at which nobody asks; what the first host had befalls it."""
    witness, first = NodeName("w"), plan.hosts[0]
    faults = [replace(each, host=witness) if each.host == first else each for each in plan.faults]
    return replace(
        plan,
        hosts=(*plan.hosts, witness),
        witness=witness,
        faults=tuple(faults),
        replay=f"{plan.replay} WITNESS=1",
    )


def direct_plan(plan: Plan) -> Plan:
    """`plan` with a steady flow of new sessions that need no claim, while the backends change.

    Sessions begin just before each fault and change as well, where their pins are under way.
    """
    rng = Random(f"{plan.seed}/direct")
    changes: list[Fault] = []
    for _ in range(rng.choice((0, 1, 3, 6))):
        at, backend = rng.uniform(FIRST_FAULT_S, plan.lasts_s), rng.choice(BACKENDS)
        if plan.faults and rng.random() < 0.5:
            at = rng.choice(plan.faults).at + rng.uniform(-0.3, 0.5)
        if rng.random() < 0.5:
            state = rng.choice(("up", "draining"))
            host = rng.choice(plan.hosts)
            changes.append(Fault(at, "override", host=host, backend=backend, state=state))
        else:  # Each node gets another weight at its own time.
            weight, spread_s = rng.randint(1, 4), rng.choice((0.002, 0.05, 2.0))
            changes += [
                Fault(
                    at + rng.random() * spread_s, "reload", 0.0, host, backend=backend, count=weight
                )
                for host in plan.hosts
            ]
    faults = sorted((*plan.faults, *changes), key=lambda fault: fault.at)
    times = [rng.uniform(1.0, plan.lasts_s) for _ in range(round(3 * plan.lasts_s))]
    for fault in faults:
        times += [fault.at + rng.choice((-0.3, -0.002, 0.002, 0.2)) * rng.random() for _ in "abc"]
    rare = rng.choice(((), (), ("issue",), ("favour",)))
    steps = list(plan.steps[::2])
    for key, at in enumerate(times, 1_000):
        kind = rng.choice(("request", "login") * 8 + rare)
        steps.append(Step(at, kind, rng.choice(plan.hosts), key))
        if kind in ("request", "favour"):
            spread_s = rng.choice((0.0, 0.001, 0.01, 1.5))
            steps += [
                Step(at + rng.random() * spread_s, "request", host, key)
                for host in rng.sample(plan.hosts, 2)
            ]
    return replace(
        plan,
        is_direct=True,
        ttl_s=max(plan.ttl_s, 12.0),
        faults=tuple(faults),
        steps=tuple(sorted(steps, key=lambda step: step.at)),
        replay=f"{plan.replay} DIRECT=1",
    )


def rolling_plan(plan: Plan, direction: Direction) -> Plan:
    """`plan`, with every host restarted into the other release on the way.

    Of some seeds only a part of the hosts goes over, so that the mesh stays mixed to the end.
    """
    rng = Random(f"{plan.seed}/{direction}")
    first, then = (
        (LAST_RELEASE, OUR_VERSIONS) if direction == "up" else (OUR_VERSIONS, LAST_RELEASE)
    )
    hosts = rng.sample(plan.hosts, len(plan.hosts))
    if rng.random() < 0.3:
        hosts = hosts[: rng.randint(1, len(hosts))]
    restarts = []
    at = FIRST_FAULT_S
    for host in hosts:
        at += rng.random() * 2 * (plan.lasts_s - FIRST_FAULT_S) / (len(hosts) + 1)
        restarts.append(
            Fault(
                at,
                rng.choice(("leave", "leave", "crash")),
                DOWN_S + rng.random() * 3,
                host,
                versions=then,
                is_power_lost=rng.random() < 0.2,
            )
        )
    faults = () if plan.is_single else plan.faults
    return replace(
        plan,
        versions=first,
        is_single=False,
        faults=tuple(sorted((*faults, *restarts), key=lambda fault: fault.at)),
        lasts_s=max(plan.lasts_s, at + DOWN_S),
        replay=f"{plan.replay} ROLL={direction}",
    )


SICK_S: Final = 18.0
"""Long enough for a member to give up its duties."""

ILLNESSES: Final = ("slow", "slow", "lossy", "cut", "narrow", "stutter", "disk")


def sick_plan(plan: Plan) -> Plan:
    """`plan` with one slow or half-broken host, and with hosts that resign without a reason.

    For half of the seeds nothing else fails, so that no contradiction has an excuse.
    """
    rng = Random(f"{plan.seed}/sick")
    illness, lasts_s = rng.choice(ILLNESSES), FIRST_S + SICK_S
    is_single = plan.is_single or illness == "disk" or rng.random() < 0.2
    pace = lasts_s / plan.lasts_s
    faults = [] if is_single else [replace(each, at=each.at * pace) for each in plan.faults]
    faults += _illness(rng, illness, rng.choice(plan.hosts), plan.hosts)
    for _ in range(rng.choice((0, 2, 8))):
        at = max(FIRST_FAULT_S, rng.choice(plan.steps).at * pace + rng.uniform(-0.05, 0.05))
        for_s = rng.random() * rng.choice((0.01, 1.0, 8.0))
        faults.append(Fault(at, "resign", for_s, rng.choice(plan.hosts)))
    if rng.random() < 0.3:
        at, versions = rng.uniform(FIRST_S, lasts_s), rng.choice((OUR_VERSIONS, LAST_RELEASE))
        faults.append(Fault(at, "join", host=NodeName("late"), versions=versions))
    return replace(
        plan,
        lasts_s=lasts_s,
        replay=f"{plan.replay} SICK=1",
        is_single=is_single,
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        steps=tuple(replace(step, at=step.at * pace) for step in plan.steps),
    )


def _illness(rng: Random, kind: str, host: NodeName, hosts: tuple[NodeName, ...]) -> list[Fault]:
    out = tuple((host, other) for other in hosts if other != host)
    back = tuple(way[::-1] for way in out)
    ways = rng.choice((out + back, out, back, (out[0], back[0]), out[:1]))
    match kind:
        case "slow":
            delay_s = rng.choice((0.15, 0.45, 0.8))
            return [Fault(FIRST_S, "slow", SICK_S, ways=(way,), delay_s=delay_s) for way in ways]
        case "lossy":
            return [Fault(FIRST_S, "lossy", SICK_S, ways=ways, loss=rng.choice((0.1, 0.3)))]
        case "cut" | "narrow":
            return [Fault(FIRST_S, kind, SICK_S, ways=ways)]
        case "stutter":
            for_s = rng.choice((0.3, 0.8))
            return [Fault(FIRST_S + second, "pause", for_s, host) for second in range(int(SICK_S))]
        case _:
            return [Fault(FIRST_S, "disk", SICK_S, host)]


def starting_plan(plan: Plan) -> Plan:
    """The requests and timings of `plan`, with one kind of trouble around a start.

    It tries who may let clients in, and who is a majority. All else is calm, so that whoever says
    that it is in sync has no excuse for lacking what others have.
    """
    rng = Random(f"{plan.seed}/starting")
    about = rng.choice(tuple(TROUBLES))
    hosts = tuple(NodeName(f"n{i}") for i in range(rng.choice((3, 3, 3, 4, 5))))
    faults, names = TROUBLES[about](rng, hosts)
    lasts_s = FIRST_S + AFTER_S
    places = {host: hosts[i % len(hosts)] for i, host in enumerate(plan.hosts)}
    pace = lasts_s / plan.lasts_s
    steps = tuple(
        replace(step, at=1.0 + (step.at - 1.0) * pace, host=places[step.host])
        for step in plan.steps
        if step.kind != "unpin"
    )
    return replace(
        plan,
        hosts=hosts,
        lasts_s=lasts_s,
        replay=f"{plan.replay} START=1",
        ttl_s=1_200.0,
        is_single=False,
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        steps=steps,
        names=names,
        about=about,
    )


Trouble = Callable[[Random, tuple[NodeName, ...]], tuple[list[Fault], Names]]


def _recreated(rng: Random, hosts: tuple[NodeName, ...]) -> tuple[list[Fault], Names]:
    """Hosts without a disk are replaced before anybody takes them for dead."""
    victims = rng.sample(hosts, rng.randint(1, len(hosts) - 1))
    at = FIRST_S + rng.random()
    return [
        Fault(
            at + rng.random() * rng.choice((0.1, 1.0)),
            "recreate",
            rng.choice((0.1, 0.5, 1.5)),
            host,
            count=rng.choice((0, 1, 1)),
        )
        for host in victims
    ], Names()


def _narrow(rng: Random, hosts: tuple[NodeName, ...]) -> tuple[list[Fault], Names]:
    """A host starts anew, and nothing large reaches it, or leaves it, by any stream."""
    host = rng.choice(hosts)
    others = [other for other in hosts if other != host]
    ways = tuple((other, host) for other in others)
    if rng.random() < 0.5:
        ways += tuple((host, other) for other in others)
    at = FIRST_S + rng.random()
    crash = Fault(at, "crash", rng.choice((0.3, 8.0)), host, is_disk_lost=rng.random() < 0.7)
    return [Fault(at, "narrow", AFTER_S, host, ways=ways), crash], Names()


def _estranged(rng: Random, hosts: tuple[NodeName, ...]) -> tuple[list[Fault], Names]:
    """Hosts are started anew, one after the other, with a secret that the others do not have."""
    victims = rng.sample(hosts, rng.randint(1, len(hosts) - 1))
    at = FIRST_S + rng.random()
    return [
        Fault(at + 2.0 * place * rng.random(), "estrange", AFTER_S, host)
        for place, host in enumerate(victims)
    ], Names()


def _late(rng: Random, hosts: tuple[NodeName, ...]) -> tuple[list[Fault], Names]:
    """At first the name to join by leads each host, or most, to itself alone."""
    few = rng.sample(hosts, rng.randint(2, len(hosts)))
    return [], Names(late=tuple((host, 2.0 + rng.random() * 18.0) for host in few))


def _empty(rng: Random, hosts: tuple[NodeName, ...]) -> tuple[list[Fault], Names]:
    """Hosts have second addresses, at which they do not listen; one host fails."""
    count = rng.choice((len(hosts), len(hosts), 2 * len(hosts)))
    names = Names(empty=tuple(Address(f"10.0.1.{i + 1}", PORT) for i in range(count)))
    return [Fault(FIRST_S + 10.0 + rng.random(), "crash", 12.0, rng.choice(hosts))], names


def _dead(rng: Random, hosts: tuple[NodeName, ...]) -> tuple[list[Fault], Names]:
    """The name still has the addresses of machines that are gone; one host fails."""
    count = rng.randint(1, len(hosts) - 1)
    names = Names(dead=tuple(Address(f"10.0.2.{i + 1}", PORT) for i in range(count)))
    return [Fault(FIRST_S + 10.0 + rng.random(), "crash", 12.0, rng.choice(hosts))], names


TROUBLES: Final[dict[str, Trouble]] = {
    "recreated": _recreated,
    "nothing large passes": _narrow,
    "another secret": _estranged,
    "late names": _late,
    "second addresses": _empty,
    "dead machines": _dead,
}
