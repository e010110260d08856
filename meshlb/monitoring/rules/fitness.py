"""Turns the diagnoses of `meshlb.core.fitness` into findings, such as "The disk of lb2 is slow".

A member is called sick if it runs, but has a fault. It may then give up duties, that is, leave work
such as holding floating addresses to healthier members. A `Diagnosis` is one failing check, either
of one member or of the network path between two. Its `given_up` are the duties that the fault has
cost, and `is_over` means that the check passes again, but these duties have not yet returned.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from operator import or_
from typing import Final, NamedTuple

from meshlb.core.fitness.checks import NO_DUTY, RULES, Check, Diagnosis, Duty
from meshlb.monitoring.findings.finding import ERROR, ONLY_IF_OPEN, WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.monitoring.rules.symptoms import UDP_FLOW_LABELS
from meshlb.text.name_lists import shortened_list
from meshlb.views import LimitView

REPORT_DELAY_S: Final = 4.0
"""How long a fault must last to be reported, if the member has given up no duty for it.

This is about one interval of the periodic evaluation of the rules.
"""

SICK: Final = FindingType(
    "sick", WARNING, "{members} {part}", text="{symptom}", detail="{explanation}"
)


class Symptom(NamedTuple):
    """The wording of the finding for a failing check."""

    component: str
    """What is faulty, such as "disk", or "line" for the network path between members.

    A member's failing checks of one component share a finding.
    """
    severity: str
    text: str
    """The finding's text. It becomes a metric label, so it must have no changing numbers.

    `{member}` is the sick member, `{ends}` the two ends of a network path, and `{subjects}` what
    was checked, such as pools or addresses.
    """
    remedy: str
    measurement: str = ""
    """A format string for the amount that the check has measured, if any."""


_CABLES_REMEDY: Final = "check cables, switch ports and the load on the network"
_ROUTES_REMEDY: Final = "check its routes, and the firewalls on the way"
_BACKEND_NETWORK_TEXT: Final = (
    "The network between {member} and the backends at {subjects} is faulty"
)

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
        "line",
        WARNING,
        "Answers are slow between {ends}",
        _CABLES_REMEDY,
        "a round trip takes {:,} ms",
    ),
    Check.NO_DATAGRAMS: Symptom(
        "line",
        WARNING,
        "UDP does not pass between {ends}",
        "allow it on the cluster's port, and check `cluster.advertise`",
    ),
    Check.LINE_LOSS: Symptom(
        "line",
        WARNING,
        "Packets get lost between {ends}",
        _CABLES_REMEDY,
        "{} % of pings get no answer",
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
        "backends", WARNING, _BACKEND_NETWORK_TEXT, "check the MTU along the path"
    ),
    Check.BACKEND_NETWORK_POOR: Symptom("backends", WARNING, _BACKEND_NETWORK_TEXT, _CABLES_REMEDY),
    Check.BACKEND: Symptom(
        "backends", WARNING, "Member {member} does not reach backend {subjects}", _ROUTES_REMEDY
    ),
    Check.PARENT: Symptom(
        "backends",
        WARNING,
        "Member {member} does not reach parent proxy {subjects}",
        _ROUTES_REMEDY,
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
        "clients",
        WARNING,
        "Member {member} is badly connected to the clients' network",
        _CABLES_REMEDY,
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
"""The wording of each check. If several of one component fail, the first listed is shown."""

RELATED_FINDING_KINDS: Final = {
    Check.DISK_FAILED: "disk",
    Check.DISK_HUNG: "disk",
    Check.POOL: "not_served",
    Check.BACKEND: "backends_down",
    Check.RESOLVER: "outdated",
}
"""For these checks, the kind of finding that the sick node usually reports already.

The diagnosis is then attached to that finding as its cause, and is not reported separately.
"""

TAKEOVER_PHRASES: Final = {
    Duty.SLOTS: "agree on new sessions without it",
    Duty.AWAITED: "do not wait for it",
    Duty.ADDRESS: "hold the floating addresses",
    Duty.DNS: "leave it out of DNS answers",
    Duty.REDIS: "serve its Redis clients",
}
"""For each duty that a member has given up, the words that complete "the others ..."."""


def with_sick_members(evidence: Evidence, others: Sequence[Finding]) -> list[Finding]:
    """Return `others`, the findings of the other rules, with the members' diagnoses added.

    A diagnosis becomes the cause of a related finding, or else a finding of its own.
    """
    # A tie is a failed link between two sides that both still reach a third member.
    findings = (
        [*others, _partial_partition_finding(evidence)] if evidence.tie.losers else list(others)
    )
    for group in _group_by_component(_merge_mutual_failures(evidence.diagnoses)):
        # A fault that all members have is not reported, so it must not stand for the group.
        group.sort(key=lambda d: (d.is_over, not _is_worth_reporting(d, evidence)))
        worst = group[0]
        finding = _make_finding(group)
        is_this_node = worst.members == (evidence.status.node,)
        if (
            is_this_node
            and worst.check is Check.CPU
            and (limit := _recent_udp_flow_limit(evidence))
        ):
            # The other members do not know of the limit. The higher grade makes this wording win
            # when the findings of all members are merged.
            finding = _make_finding(group, _flow_eviction_symptom(limit))._replace(grade=1)

        may_alert = not worst.is_over and _is_worth_reporting(worst, evidence)
        after_s = 0.0 if worst.given_up else REPORT_DELAY_S
        if related_kind := RELATED_FINDING_KINDS.get(worst.check):
            # The related finding is among the sick node's own, so leave the report to that node.
            may_alert = may_alert and is_this_node
            after_s = REPORT_DELAY_S
            related_indexes = [
                index
                for index, other in enumerate(findings if may_alert else ())
                if other.kind == related_kind
                and not other.after_s
                and any(
                    _is_about(other, diagnosis)
                    for diagnosis in group
                    if diagnosis.check is worst.check
                )
            ]
            cause = _make_finding([worst._replace(detail=""), *group[1:]]).sentence
            for index in related_indexes:
                findings[index] = findings[index]._replace(causes=(cause,))
            may_alert = may_alert and not related_indexes

        # `ONLY_IF_OPEN` raises no new alert, but keeps an open one from ending.
        findings.append(finding._replace(after_s=after_s if may_alert else ONLY_IF_OPEN))
    return findings


def _recent_udp_flow_limit(evidence: Evidence) -> LimitView | None:
    """Return a limit on UDP flows that this node has reached recently, or None."""
    recent_limits = (limit for limit in evidence.status.limits if limit.is_recent)
    return next(
        (limit for limit in recent_limits if UDP_FLOW_LABELS.items() <= limit.about.items()), None
    )


def _flow_eviction_symptom(limit: LimitView) -> Symptom:
    """Return the wording for a node whose event loop lags while it keeps evicting UDP flows."""
    name = " of ".join(filter(None, (limit.limit, limit.where)))
    usual = SYMPTOMS[Check.CPU]
    return usual._replace(
        text="Member {member} runs late at a limit on UDP flows",
        remedy=f"the limit is {limit.most:,} {name}: {limit.beyond}; failing that, {usual.remedy}",
    )


def _partial_partition_finding(evidence: Evidence) -> Finding:
    """Return the finding for a failed link between two sides that both reach a third member.

    The sides are named by their members, and also by their zones if each has one of its own.
    """
    tie = evidence.tie
    symptom = SYMPTOMS[Check.LINE_CUT]
    # Both lists have the winning side first, and the losing side second.
    side_names = [shortened_list(sorted(side)) for side in tie]
    zones = [{member.zone for member in evidence.members if member.name in side} for side in tie]
    if zones[0] != zones[1] and all(
        len(side_zones) == 1 and all(side_zones) for side_zones in zones
    ):
        side_names = [f"{zone} ({names})" for (zone,), names in zip(zones, side_names, strict=True)]

    # A tie is broken once its losing side has left the majority.
    if evidence.is_tie_broken:
        effect = f"the majority goes on without {side_names[1]}"
    else:
        effect = "the two sides cannot agree on new sessions"
    finding = SICK(
        severity=symptom.severity,
        members=" ".join(sorted(tie.winners | tie.losers)),
        part=symptom.component,
        symptom=symptom.text.format(ends=" and ".join(sorted(side_names))),
        explanation=f"{effect}; {symptom.remedy}",
    )
    return finding if evidence.is_tie_broken else finding._replace(after_s=REPORT_DELAY_S)


def _is_about(finding: Finding, diagnosis: Diagnosis) -> bool:
    """Return whether `finding` concerns the same backend, pool or disk as `diagnosis`."""
    pool = finding.about.get("pool")
    backend = finding.about.get("backend")
    if diagnosis.check is Check.BACKEND:
        # The subject has the form `POOL/NAME at ADDRESS`.
        return diagnosis.subject.startswith(f"{pool}/{backend} ")
    return diagnosis.subject == pool or finding.kind == "disk"


def _merge_mutual_failures(diagnoses: Sequence[Diagnosis]) -> Iterator[Diagnosis]:
    """Yield the diagnoses, merging those of two members that merely cannot reach each other.

    Some checks are reported even if no member passes them. If exactly two members fail such a
    check, and have given up no duty for it, they get one diagnosis for the path between them.
    """
    mergeable: dict[tuple[Check, str], list[Diagnosis]] = {}
    for diagnosis in diagnoses:
        if RULES[diagnosis.check].is_shown_without_proof and not diagnosis.given_up:
            mergeable.setdefault((diagnosis.check, diagnosis.subject), []).append(diagnosis)
        else:
            yield diagnosis
    for group in mergeable.values():
        match sorted({name for diagnosis in group for name in diagnosis.members}):
            case first_member, second_member:
                yield group[0]._replace(members=(first_member, second_member))
            case _:
                yield from group


def _group_by_component(diagnoses: Iterable[Diagnosis]) -> Iterator[list[Diagnosis]]:
    """Yield the diagnoses in groups, one for each component of each member or network path.

    Within a group, current faults come before those that are over, in the order of `SYMPTOMS`.
    """
    ranked_checks = list(SYMPTOMS)
    groups: dict[tuple[str, ...], list[Diagnosis]] = {}
    for diagnosis in sorted(
        diagnoses, key=lambda d: (d.is_over, ranked_checks.index(d.check), d.subject)
    ):
        groups.setdefault((*diagnosis.members, SYMPTOMS[diagnosis.check].component), []).append(
            diagnosis
        )
    yield from groups.values()


def _is_worth_reporting(diagnosis: Diagnosis, evidence: Evidence) -> bool:
    """Return whether a diagnosis deserves an alert.

    It does if its members are alive, and the fault is either serious or not common to all members.
    A fault is serious if it has cost duties, lies between two members, or is an error.
    """
    alive = {member.name: member for member in evidence.members if member.state == "alive"}
    if not alive.keys() >= set(diagnosis.members):
        return False
    is_serious = (
        diagnosis.given_up or diagnosis.members[1:] or SYMPTOMS[diagnosis.check].severity == ERROR
    )
    if is_serious:
        return True

    # Remove the members that have the same fault, and see whether one that serves clients is left.
    for other in evidence.diagnoses:
        is_same_fault = (other.check, other.subject) == (diagnosis.check, diagnosis.subject)
        if is_same_fault and not other.is_over:
            alive.pop(other.members[0], None)
    return any(not member.witness for member in alive.values())


def _make_finding(group: Sequence[Diagnosis], symptom: Symptom | None = None) -> Finding:
    """Return one finding for a `group` of diagnoses, of which the first is the worst.

    It has the wording of that diagnosis, unless `symptom` gives another.
    """
    worst = group[0]
    symptom = symptom or SYMPTOMS[worst.check]
    member = " or ".join(worst.members)
    is_path = len(worst.members) > 1
    given_up = reduce(or_, (diagnosis.given_up for diagnosis in group), NO_DUTY)
    path_ends = " and ".join(worst.members) if is_path else f"{member} and the other members"
    same_check = (
        other for other in group if (other.check, other.is_over) == (worst.check, worst.is_over)
    )
    text = symptom.text.format(
        member=member,
        ends=path_ends,
        subjects=shortened_list([diagnosis.subject for diagnosis in same_check]),
    )

    if worst.is_over:
        clauses = [f'the trouble was "{text}"', _describe_duties(given_up, is_path=is_path)]
        subject = f"The network between {path_ends}" if is_path else f"Member {member}"
        text = f"{subject} has recovered; duties return after a waiting time"
    else:
        measurement = symptom.measurement.format(worst.amount) if worst.amount else ""
        clauses = [
            measurement,
            worst.detail,
            _describe_duties(given_up, is_path=is_path),
            symptom.remedy,
        ]
    return SICK(
        severity=WARNING if worst.is_over else symptom.severity,
        member="" if is_path else member,
        members=" ".join(worst.members),
        part=symptom.component,
        symptom=text,
        explanation="; ".join(filter(None, clauses)),
    )


def _describe_duties(given_up: Duty, *, is_path: bool) -> str:
    """Return the clause that says which duties have moved to other members.

    `is_path` is true if the fault lies on the network path between two members.
    """
    if is_path:
        effect = "one of them has given up duties" if given_up else "both keep their duties"
        return f"either end may be at fault, and {effect}"
    if not given_up:
        return "it keeps its duties"
    if Duty.SLOTS in given_up:
        given_up &= ~Duty.AWAITED  # Its phrase says nearly the same as that of `SLOTS`.
    *first, last = (phrase for duty, phrase in TAKEOVER_PHRASES.items() if duty in given_up)
    return "the others " + " and ".join(filter(None, (", ".join(first), last)))
