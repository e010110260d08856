"""Runs a drill file: each fault in turn, under all kinds of traffic, with one overall verdict.

Each pair of a fault and a kind of traffic is one drill, with its own report.

Faults must not add up. After a step that has failed, or a repair from which the cluster has not
recovered, no further fault is caused, and the remaining drills count as failed.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import click

from meshlb.cli.client import AdminClient
from meshlb.cli.drill.documents import ReportFiles
from meshlb.cli.drill.drill_file import DrillFile
from meshlb.cli.drill.options import KIND_BY_SCHEME, DrillOptions, TrafficKind, port_of
from meshlb.cli.drill.preparation import (
    blank_report,
    check_commands,
    prepare_options,
    untested_nodes_warning,
)
from meshlb.cli.drill.report import InstallationReport, Report, with_steps_check
from meshlb.cli.drill.scenarios import DrillOutcome, run_drill
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.identifiers import resolve_backend
from meshlb.cli.queries import fetch_pools, fetch_status
from meshlb.monitoring.decoded_views import decode_each
from meshlb.text.host_port import split_port
from meshlb.views import ListenerView


class InstallationDrill:
    """One run of a drill file."""

    def __init__(self, file: DrillFile, common: Mapping[str, Any], title: str) -> None:
        """Prepare the run; `common` has a value for each option that a table leaves out."""
        self._title = title
        # A file without faults still runs its traffic once.
        self._faults = file.faults or [{"name": ""}]
        self._flags_per_fault = [
            [_merged_options(common, traffic, fault) for traffic in file.traffic]
            for fault in self._faults
        ]
        """For each fault, the options of each kind of traffic."""
        self._warnings: list[str] = []
        self._reports: list[Report] = []
        """The reports of the drills that have run, by fault and then by traffic."""

    def report(self, reason: str = "the drill has not finished") -> InstallationReport:
        """Return the results so far; drills that have not run count as failed, with `reason`."""
        empty_reports = [
            blank_report(_heading(fault["name"], traffic["name"]), traffic)
            for fault, all_traffic in zip(self._faults, self._flags_per_fault, strict=True)
            for traffic in all_traffic
        ]
        # `with_steps_check` adds the check that a drill has completed its steps; a reason fails it.
        not_run = [with_steps_check(drill, reason) for drill in empty_reports[len(self._reports) :]]
        drills = self._reports + not_run
        return InstallationReport(
            title=self._title,
            started_at=drills[0].started_at,
            passed=all(drill.passed for drill in drills),
            drills=drills,
            warnings=self._warnings,
        )

    def run(
        self, admin_clients: Sequence[AdminClient], report_files: ReportFiles
    ) -> InstallationReport:
        """Check all options against the nodes, and then cause the faults.

        Raises:
            CommandUsageError: the options contradict each other or the nodes' configuration.
            NodeRefusedError: a node does not answer before the first fault.
        """
        options_per_fault = [
            _validated_options(admin_clients, flags) for flags in self._flags_per_fault
        ]
        # All faults run under the same traffic, so the options of the first one stand for all.
        report_files.urls = [str(url) for traffic in options_per_fault[0] for url in traffic.urls]
        self._warnings = _coverage_warnings(admin_clients[0], options_per_fault[0])

        for fault, traffic_options in zip(self._faults, options_per_fault, strict=True):
            outcome = run_drill(traffic_options, admin_clients)
            self._record(fault["name"], traffic_options, outcome)
            if outcome.stop_reason:
                return self.report(f"the fault was not caused, because {outcome.stop_reason}")
            report_files.write_provisional(self.report())
        return self.report()

    def _record(
        self, fault_name: str, traffic_options: Sequence[DrillOptions], outcome: DrillOutcome
    ) -> None:
        """Store the reports of one fault: one for each kind of traffic."""
        if not outcome.reports:
            # The sessions did not open, so keep an empty, failed report for each kind of traffic.
            padded_reports = self.report(outcome.problem or outcome.stop_reason).drills
            self._reports = list(padded_reports[: len(self._reports) + len(traffic_options)])
            return
        for options, report in zip(traffic_options, outcome.reports, strict=True):
            title = _heading(fault_name, options.name)
            self._reports.append(with_steps_check(replace(report, title=title), outcome.problem))


def _merged_options(
    common: Mapping[str, Any], traffic: Mapping[str, Any], fault: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the options of one drill. If both tables set a limit, the higher one applies."""
    limits = {
        key: max(traffic[key], fault[key]) for key in traffic.keys() & fault.keys() - {"name"}
    }
    # `url` or `listener` in a [[traffic]] table replaces both top-level options.
    cleared_defaults = {"urls": (), "listener": ""} if traffic.keys() & {"urls", "listener"} else {}
    return {**common, **cleared_defaults, **fault, **traffic, **limits}


def _heading(fault: str, traffic: str) -> str:
    return f"{fault}, {traffic}" if fault else traffic


def _validated_options(
    admin_clients: Sequence[AdminClient], flags_per_traffic: Sequence[Mapping[str, Any]]
) -> list[DrillOptions]:
    """Return the validated options of each kind of traffic that runs during one fault."""
    # The fault's options, such as its commands and its backend, are the same in each item.
    check_commands(flags_per_traffic[0])
    pool = ""
    backend = flags_per_traffic[0]["backend"]
    if backend:
        pool, backend = resolve_backend(admin_clients[0], None, backend)
        # The result is not needed: the node refuses this query if it has no such backend.
        admin_clients[0].get("/v1/pins", pool=pool, backend=backend, limit="1")

    traffic_options = []
    for flags in flags_per_traffic:
        try:
            traffic_options.append(
                prepare_options(admin_clients, {**flags, "backend": backend, "backend_pool": pool})
            )
        except (click.UsageError, CommandUsageError) as error:
            raise CommandUsageError(
                f"traffic {flags['name']!r}: {error.format_message()}"
            ) from None
        except NodeRefusedError as error:
            raise NodeRefusedError(f"traffic {flags['name']!r}: {error.format_message()}") from None

    if backend and not any(pool in traffic.pools for traffic in traffic_options):
        raise CommandUsageError(
            f"no traffic goes to {pool}/{backend}: add some for the pool {pool}"
        )
    return traffic_options


def _untested_listeners(
    client: AdminClient, listeners: Mapping[str, str], traffic_options: Sequence[DrillOptions]
) -> list[str]:
    """Return the names of the listeners that get no traffic.

    `listeners` has the bound address of each listener. They are matched with the traffic by port
    and by whether they use UDP, because TCP and UDP may share a port, as for DNS.
    """
    udp_listeners = []
    with suppress(NodeRefusedError):  # The node's release may not have this endpoint.
        listeners_json = client.get("/v1/listeners", limit="1")["listeners"]
        udp_listeners = [
            view.name
            for view in decode_each(ListenerView, listeners_json)
            if view.protocol == "udp"
        ]
    tested_ports = {
        (str(port_of(url)), url.scheme == "udp")
        for options in traffic_options
        for url in options.urls
    }
    return [
        name
        for name, address in listeners.items()
        if (split_port(address)[1], name in udp_listeners) not in tested_ports
    ]


def _coverage_warnings(client: AdminClient, traffic_options: Sequence[DrillOptions]) -> list[str]:
    """Return a warning for each part of the installation that the verdict says nothing about."""
    status = fetch_status(client)
    tested_pools = {pool for options in traffic_options for pool in options.pools}
    pools = [view.name for view in fetch_pools(client)]
    untested = [f"pool {name}" for name in pools if name not in tested_pools]
    untested += [
        f"listener {name}"
        for name in _untested_listeners(client, status.listeners, traffic_options)
    ]
    kinds = {KIND_BY_SCHEME[options.urls[0].scheme] for options in traffic_options}
    if status.values and TrafficKind.VALUES not in kinds:  # `values` describes the Redis data.
        untested.append("the Redis port")

    warnings = [
        f"{options.name}: {warning}"
        for options in traffic_options
        if (warning := untested_nodes_warning(client, options))
    ]
    if not (traffic_options[0].fault or traffic_options[0].backend):
        warnings.append("the drill caused no fault, because its file has no [[fault]] table")
    return warnings + ([f"no traffic tests {', '.join(untested)}"] if untested else [])
