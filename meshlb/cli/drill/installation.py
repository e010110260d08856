"""Runs a drill file: each fault in turn, under all of the traffic, with one verdict in the end.

Faults must not add up: after a step that failed, or a repair from which the
cluster has not recovered, no other fault is caused, and the remaining drills count as failed.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import click

from meshlb.cli.client import AdminClient
from meshlb.cli.drill.documents import Documents
from meshlb.cli.drill.drill_file import DrillFile
from meshlb.cli.drill.options import SCHEMES, DrillOptions, TrafficKind, port_of
from meshlb.cli.drill.preparation import blank_report, check_commands, plan_for, untested_nodes
from meshlb.cli.drill.report import InstallationReport, Report, concluded
from meshlb.cli.drill.scenarios import DrillOutcome, conduct
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.identifiers import the_backend
from meshlb.cli.queries import ask_pools, ask_status
from meshlb.monitoring.decoded_views import decode_each
from meshlb.text.host_port import split_port
from meshlb.views import ListenerView


class InstallationDrill:
    """One run of a drill file."""

    def __init__(self, file: DrillFile, common: Mapping[str, Any], title: str) -> None:
        """Run nothing yet; `common` has a value for each option that a table leaves out."""
        self._title = title
        self._faults = file.faults or [{"name": ""}]
        self._options = [
            [_combined(common, traffic, fault) for traffic in file.traffic]
            for fault in self._faults
        ]
        self._warnings: list[str] = []
        self._reports: list[Report] = []

    def report(self, reason: str = "the drill has not finished") -> InstallationReport:
        """Return the results so far; drills that have not run count as failed, with `reason`."""
        blanks = [
            blank_report(_heading(fault["name"], each["name"]), each)
            for fault, options in zip(self._faults, self._options, strict=True)
            for each in options
        ]
        drills = self._reports + [concluded(each, reason) for each in blanks[len(self._reports) :]]
        return InstallationReport(
            title=self._title,
            started_at=drills[0].started_at,
            passed=all(each.passed for each in drills),
            drills=drills,
            warnings=self._warnings,
        )

    def run(self, clients: Sequence[AdminClient], documents: Documents) -> InstallationReport:
        """Check all options against the nodes, and then cause the faults.

        Raises:
            CommandUsageError: the options contradict each other or the nodes' configuration.
            NodeRefusedError: a node does not answer before the first fault.
        """
        rounds = [_plans(clients, options) for options in self._options]
        documents.urls = [str(url) for plan in rounds[0] for url in plan.urls]
        self._warnings = _gaps(clients[0], rounds[0])
        for fault, plans in zip(self._faults, rounds, strict=True):
            outcome = conduct(plans, clients)
            self._record(fault["name"], plans, outcome)
            if outcome.obstacle:
                return self.report(f"the fault was not caused, because {outcome.obstacle}")
            documents.reserve(self.report())
        return self.report()

    def _record(self, fault: str, plans: Sequence[DrillOptions], outcome: DrillOutcome) -> None:
        if not outcome.reports:
            failed = self.report(outcome.problem or outcome.obstacle).drills
            self._reports = list(failed[: len(self._reports) + len(plans)])
            return
        for plan, report in zip(plans, outcome.reports, strict=True):
            title = _heading(fault, plan.name)
            self._reports.append(concluded(replace(report, title=title), outcome.problem))


def _combined(
    common: Mapping[str, Any], traffic: Mapping[str, Any], fault: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the options of one drill. If both tables set a limit, the higher one applies."""
    limits = {
        key: max(traffic[key], fault[key]) for key in traffic.keys() & fault.keys() - {"name"}
    }
    # `url` or `listener` in a [[traffic]] table replaces both top-level options.
    unset = {"urls": (), "listener": ""} if traffic.keys() & {"urls", "listener"} else {}
    return {**common, **unset, **fault, **traffic, **limits}


def _heading(fault: str, traffic: str) -> str:
    return f"{fault}, {traffic}" if fault else traffic


def _plans(
    clients: Sequence[AdminClient], options: Sequence[Mapping[str, Any]]
) -> list[DrillOptions]:
    """Return a checked plan for each kind of traffic that runs during one fault."""
    check_commands(options[0])
    pool, backend = "", options[0]["backend"]
    if backend:
        pool, backend = the_backend(clients[0], None, backend)
        clients[0].ask("/v1/pins", pool=pool, backend=backend, limit="1")  # This refuses a typo.
    plans = []
    for each in options:
        try:
            plans.append(plan_for(clients, {**each, "backend": backend, "backend_pool": pool}))
        except (click.UsageError, CommandUsageError) as error:
            raise CommandUsageError(f"traffic {each['name']!r}: {error.format_message()}") from None
        except NodeRefusedError as error:
            raise NodeRefusedError(f"traffic {each['name']!r}: {error.format_message()}") from None
    if backend and not any(pool in plan.pools for plan in plans):
        raise CommandUsageError(
            f"no traffic goes to {pool}/{backend}: add some for the pool {pool}"
        )
    return plans


def _untested(
    client: AdminClient, listeners: Mapping[str, str], plans: Sequence[DrillOptions]
) -> list[str]:
    """Return the listeners that get no traffic. TCP and UDP may share a port, as for DNS."""
    udp = []
    with suppress(NodeRefusedError):  # An old node does not list them.
        listed = client.ask("/v1/listeners", limit="1")["listeners"]
        udp = [each.name for each in decode_each(ListenerView, listed) if each.protocol == "udp"]
    used = {(str(port_of(url)), url.scheme == "udp") for plan in plans for url in plan.urls}
    return [name for name, at in listeners.items() if (split_port(at)[1], name in udp) not in used]


def _gaps(client: AdminClient, plans: Sequence[DrillOptions]) -> list[str]:
    """Return a warning for each part of the installation that the verdict says nothing about."""
    status = ask_status(client)
    used = {pool for plan in plans for pool in plan.pools}
    pools = [each.name for each in ask_pools(client)]
    missed = [f"pool {name}" for name in pools if name not in used]
    missed += [f"listener {name}" for name in _untested(client, status.listeners, plans)]
    kinds = {SCHEMES[plan.urls[0].scheme] for plan in plans}
    if status.values and TrafficKind.VALUES not in kinds:
        missed.append("the Redis port")
    warnings = [f"{plan.name}: {gap}" for plan in plans if (gap := untested_nodes(client, plan))]
    if not (plans[0].fault or plans[0].backend):
        warnings.append("the drill caused no fault, because its file has no [[fault]] table")
    return warnings + ([f"no traffic tests {', '.join(missed)}"] if missed else [])
