"""Turns the diagnoses of `meshlb.core.fitness` into findings, such as "The disk of lb2 is slow".

A *sick* member runs, but has a fault, and may leave *duties* such as its floating addresses to
other members.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from operator import or_
from typing import Final, NamedTuple

from meshlb.core.fitness.checks import NO_DUTY, RULES, Check, Diagnosis, Duty
from meshlb.monitoring.findings.finding import ERROR, ONLY_IF_OPEN, WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.monitoring.rules.symptoms import OF_FLOWS
from meshlb.text.name_lists import some
from meshlb.views import LimitView

CONFIRMED_S: Final = 4.0
"""The delay before a fault that has moved no duty is reported: about one periodic evaluation."""

SICK: Final = FindingType(
    "sick", WARNING, "{members} {part}", text="{symptom}", detail="{explanation}"
)


class Symptom(NamedTuple):
    """The wording for a failing check. Checks of one `part`, such as "disk", share a finding."""

    part: str
    severity: str
    text: str
    """The finding's text. It becomes a metric label, so it must have no changing numbers."""
    remedy: str
    measure: str = ""


_CABLES: Final = "check cables, switch ports and the load on the network"
_ROUTES: Final = "check its routes, and the firewalls on the way"
_TO_BACKENDS: Final = "The network between {member} and the backends at {subjects} is faulty"

SYMPTOMS: Final = {
    Check.LINE_CUT: Symptom(
        "line", ERROR, "The network between {ends} is cut", "check routes and firewalls, both ways"
    ),
    Check.LARGE_PACKETS: Symptom(
        "line", ERROR, "Large packets get lost between {ends}", "check the MTU along the path"
    ),
    Check.NO_STREAM: Symptom(
        "line", ERROR, "TCP does not pass between {ends}", "allow it on the cluster's port"
    ),
    Check.LINE_SLOW: Symptom(
        "line", WARNING, "Answers are slow between {ends}", _CABLES, "a round trip takes {:,} ms"
    ),
    Check.NO_DATAGRAMS: Symptom(
        "line",
        WARNING,
        "UDP does not pass between {ends}",
        "allow it on the cluster's port, and check `cluster.advertise`",
    ),
    Check.LINE_LOSS: Symptom(
        "line", WARNING, "Packets get lost between {ends}", _CABLES, "{} % of pings get no answer"
    ),
    Check.LINE_NARROW: Symptom(
        "line",
        WARNING,
        "The network between {ends} is congested",
        "check the speed of the links, and other traffic on them",
        "messages wait for {:,} ms",
    ),
    Check.CPU: Symptom(
        "cpu",
        WARNING,
        "Member {member} gets too little CPU time",
        "check its machine for busy processes, CPU limits, steal time and swapping",
        "it runs {:,} ms late",
    ),
    Check.DISK_FAILED: Symptom(
        "disk", ERROR, "The disk of {member} accepts no writes", "check `df` and `dmesg` there"
    ),
    Check.DISK_HUNG: Symptom("disk", ERROR, "The disk of {member} hangs", "check `dmesg` there"),
    Check.DISK_SLOW: Symptom(
        "disk",
        WARNING,
        "The disk of {member} is slow",
        "check `iostat -x` and `dmesg` there",
        "a flush takes {:,} ms",
    ),
    Check.POOL: Symptom(
        "backends",
        WARNING,
        "Member {member} reaches no backend of pool {subjects}",
        "check its cable, routes and firewall towards the backends",
    ),
    Check.BACKEND_NETWORK: Symptom(
        "backends", WARNING, _TO_BACKENDS, "check the MTU along the path"
    ),
    Check.BACKEND_NETWORK_POOR: Symptom("backends", WARNING, _TO_BACKENDS, _CABLES),
    Check.BACKEND: Symptom(
        "backends", WARNING, "Member {member} does not reach backend {subjects}", _ROUTES
    ),
    Check.PARENT: Symptom(
        "backends", WARNING, "Member {member} does not reach parent proxy {subjects}", _ROUTES
    ),
    Check.RESOLVER: Symptom(
        "resolver",
        WARNING,
        "Member {member} cannot look up the backends of pool {subjects}",
        "check the name servers in its /etc/resolv.conf",
    ),
    Check.CLIENT_LINK: Symptom(
        "clients",
        ERROR,
        "Member {member} has no link to the clients' network",
        "check its cable and switch port",
    ),
    Check.CLIENT_NETWORK: Symptom(
        "clients",
        WARNING,
        "The clients' network fails between {ends}",
        "check cables, switch ports, VLANs and firewalls",
    ),
    Check.CLIENT_NETWORK_POOR: Symptom(
        "clients", WARNING, "Member {member} is badly connected to the clients' network", _CABLES
    ),
    Check.CLIENT_PORT: Symptom(
        "clients", WARNING, "Member {member} no longer answers at {subjects}", "check its firewall"
    ),
    Check.UNOPENED_PORT: Symptom(
        "ports",
        WARNING,
        "Member {member} has never answered at {subjects}, unlike other members",
        "open the port in its firewall, or run `meshlb drain --node` there until you have",
    ),
    Check.GATEWAY: Symptom(
        "clients",
        WARNING,
        "Member {member} has no working gateway for {subjects}",
        "compare `ip route` and `ip -6 route` with the other members",
    ),
    Check.DESCRIPTORS: Symptom(
        "descriptors",
        WARNING,
        "Member {member} has run out of file descriptors",
        "raise its LimitNOFILE, and check fs.file-max",
    ),
}
"""The wording of each check. If several checks of one part fail, the first listed is shown."""

CAUSE_OF: Final = {
    Check.DISK_FAILED: "disk",
    Check.DISK_HUNG: "disk",
    Check.POOL: "not_served",
    Check.BACKEND: "backends_down",
    Check.RESOLVER: "outdated",
}
"""For these checks, the kind of finding that the sick node usually reports already."""

TAKEN_OVER: Final = {
    Duty.SLOTS: "agree on new sessions without it",
    Duty.AWAITED: "do not wait for it",
    Duty.ADDRESS: "hold the floating addresses",
    Duty.DNS: "leave it out of DNS answers",
    Duty.REDIS: "serve its Redis clients",
}


def with_sick_members(evidence: Evidence, others: Sequence[Finding]) -> list[Finding]:
    """Add each diagnosis to `others`: as the cause of a related finding, or as a new finding."""
    found = [*others, _of_tie(evidence)] if evidence.tie.losers else list(others)
    for alike in _by_part(_paired(evidence.diagnoses)):
        worst = alike[0]
        finding = _finding(alike)
        is_own = worst.members == (evidence.status.node,)
        if is_own and worst.check is Check.CPU and (limit := _flow_limit(evidence)):
            # The other members do not know the limit; the grade makes them show this wording.
            finding = _finding(alike, _evicting(limit))._replace(grade=1)
        is_news = not worst.is_over and _stands_out(worst, evidence)
        after_s = 0.0 if worst.given_up else CONFIRMED_S
        if kind := CAUSE_OF.get(worst.check):
            is_news = is_news and is_own
            after_s = CONFIRMED_S
            explained = [
                index
                for index, each in enumerate(found if is_news else ())
                if each.kind == kind
                and not each.after_s
                and any(_is_about(each, it) for it in alike if it.check is worst.check)
            ]
            cause = _finding([worst._replace(detail=""), *alike[1:]]).sentence
            for index in explained:
                found[index] = found[index]._replace(causes=(cause,))
            is_news = is_news and not explained
        found.append(finding._replace(after_s=after_s if is_news else ONLY_IF_OPEN))
    return found


def _flow_limit(evidence: Evidence) -> LimitView | None:
    """Return a limit on UDP flows that this node has reached recently."""
    recent = (it for it in evidence.status.limits if it.is_recent)
    return next((it for it in recent if OF_FLOWS.items() <= it.about.items()), None)


def _evicting(limit: LimitView) -> Symptom:
    """Return the wording for a node that runs late while it keeps replacing UDP flows."""
    name = " of ".join(filter(None, (limit.limit, limit.where)))
    usual = SYMPTOMS[Check.CPU]
    return usual._replace(
        text="Member {member} runs late at a limit on UDP flows",
        remedy=f"the limit is {limit.most:,} {name}: {limit.beyond}; failing that, {usual.remedy}",
    )


def _of_tie(evidence: Evidence) -> Finding:
    """Return the finding that names the failed link, by the zones at its ends if they differ."""
    tie = evidence.tie
    symptom = SYMPTOMS[Check.LINE_CUT]
    ends = [some(sorted(side)) for side in tie]
    zones = [{each.zone for each in evidence.members if each.name in side} for side in tie]
    if zones[0] != zones[1] and all(len(each) == 1 and all(each) for each in zones):
        ends = [f"{zone} ({names})" for (zone,), names in zip(zones, ends, strict=True)]
    if evidence.is_tie_broken:
        effect = f"the majority goes on without {ends[1]}"
    else:
        effect = "the two sides cannot agree on new sessions"
    finding = SICK(
        severity=symptom.severity,
        members=" ".join(sorted(tie.winners | tie.losers)),
        part=symptom.part,
        symptom=symptom.text.format(ends=" and ".join(sorted(ends))),
        explanation=f"{effect}; {symptom.remedy}",
    )
    return finding if evidence.is_tie_broken else finding._replace(after_s=CONFIRMED_S)


def _is_about(finding: Finding, diagnosis: Diagnosis) -> bool:
    pool = finding.about.get("pool")
    backend = finding.about.get("backend")
    if diagnosis.check is Check.BACKEND:
        return diagnosis.subject.startswith(f"{pool}/{backend} ")
    return diagnosis.subject == pool or finding.kind == "disk"


def _paired(diagnoses: Sequence[Diagnosis]) -> Iterator[Diagnosis]:
    """Yield the diagnoses, merging those of two members that merely cannot reach each other."""
    unsure: dict[tuple[Check, str], list[Diagnosis]] = {}
    for each in diagnoses:
        if RULES[each.check].is_shown_unproven and not each.given_up:
            unsure.setdefault((each.check, each.subject), []).append(each)
        else:
            yield each
    for alike in unsure.values():
        match sorted({name for each in alike for name in each.members}):
            case one, other:
                yield alike[0]._replace(members=(one, other))
            case _:
                yield from alike


def _by_part(diagnoses: Iterable[Diagnosis]) -> Iterator[list[Diagnosis]]:
    """Yield the diagnoses of each part of each machine, the most telling one first."""
    order = list(SYMPTOMS)
    parts: dict[tuple[str, ...], list[Diagnosis]] = {}
    for each in sorted(diagnoses, key=lambda it: (it.is_over, order.index(it.check), it.subject)):
        parts.setdefault((*each.members, SYMPTOMS[each.check].part), []).append(each)
    yield from parts.values()


def _stands_out(diagnosis: Diagnosis, evidence: Evidence) -> bool:
    """Return whether its members are alive, and the fault is serious or not common to all."""
    alive = {each.name: each for each in evidence.members if each.state == "alive"}
    if not alive.keys() >= set(diagnosis.members):
        return False
    if diagnosis.given_up or diagnosis.members[1:] or SYMPTOMS[diagnosis.check].severity == ERROR:
        return True
    for each in evidence.diagnoses:
        if (each.check, each.subject) == (diagnosis.check, diagnosis.subject) and not each.is_over:
            alive.pop(each.members[0], None)
    return any(not each.witness for each in alive.values())


def _finding(alike: Sequence[Diagnosis], symptom: Symptom | None = None) -> Finding:
    worst = alike[0]
    symptom = symptom or SYMPTOMS[worst.check]
    member = " or ".join(worst.members)
    is_path = len(worst.members) > 1
    given_up = reduce(or_, (each.given_up for each in alike), NO_DUTY)
    ends = " and ".join(worst.members) if is_path else f"{member} and the other members"
    same = (it for it in alike if (it.check, it.is_over) == (worst.check, worst.is_over))
    text = symptom.text.format(
        member=member,
        ends=ends,
        subjects=some([each.subject for each in same]),
    )
    if worst.is_over:
        clauses = [f'the trouble was "{text}"', _effect(given_up, is_path=is_path)]
        subject = f"The network between {ends}" if is_path else f"Member {member}"
        text = f"{subject} has recovered; duties return after a waiting time"
    else:
        measure = symptom.measure.format(worst.amount) if worst.amount else ""
        clauses = [measure, worst.detail, _effect(given_up, is_path=is_path), symptom.remedy]
    return SICK(
        severity=WARNING if worst.is_over else symptom.severity,
        member="" if is_path else member,
        members=" ".join(worst.members),
        part=symptom.part,
        symptom=text,
        explanation="; ".join(filter(None, clauses)),
    )


def _effect(given_up: Duty, *, is_path: bool) -> str:
    if is_path:
        effect = "one of them has given up duties" if given_up else "both keep their duties"
        return f"either end may be at fault, and {effect}"
    if not given_up:
        return "it keeps its duties"
    if Duty.SLOTS in given_up:
        given_up &= ~Duty.AWAITED  # It would say nearly the same.
    *first, last = (words for duty, words in TAKEN_OVER.items() if duty in given_up)
    return "the others " + " and ".join(filter(None, (", ".join(first), last)))
