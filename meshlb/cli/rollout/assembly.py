"""Puts the parts of a rollout together, and runs it.

If the same command line was interrupted before, the rollout continues from the saved progress.
"""

import zlib
from collections.abc import Mapping, Sequence
from typing import Any

from meshlb.cli.client import AdminClient
from meshlb.cli.identifiers import resolve_pool
from meshlb.cli.rollout.canary import CanaryRelease, split_of
from meshlb.cli.rollout.cluster import RolloutCluster
from meshlb.cli.rollout.journal import Journal
from meshlb.cli.rollout.report import Narrator, RolloutStopError
from meshlb.cli.rollout.rolling import RollingDeployment
from meshlb.cli.rollout.scripts import Scripts
from meshlb.cli.rollout.steering import PoolSteering
from meshlb.cli.rollout.watch import ReleaseWatch
from meshlb.core.monitoring.comparison import Thresholds
from meshlb.monitoring.facts.rollout_record import RolloutProgress


def run_rollout(
    clients: Sequence[AdminClient], narrator: Narrator, options: Mapping[str, Any]
) -> str:
    """Carry out a rollout and return a summary; raise `RolloutStopError` unless it passes.

    `narrator` prints the progress and records it in the report. `options` has the command's options
    by name, with their defaults filled in.
    """
    cluster = RolloutCluster(clients, narrator, ignored=options["ignore"])
    cluster.send("GET", "/healthz")  # This sets `cluster.client` to a node that answers.
    if pool := options["canary"]:
        # A canary changes the weights of all pools of its split, so it locks them all.
        _, split_pools = split_of(cluster, pool)
        pools = [pool, *(split_pools.keys() - {pool})]
    else:
        first_backend = next(iter(options["backends"]), None)
        pool = resolve_pool(cluster.client, options["pool"], backend=first_backend)
        pools = [pool]
    narrator.report.title = f"{'Canary' if options['canary'] else 'Deployment'} of pool {pool}"

    # Item 1 of the results describes the nodes that have not answered. They get a second chance.
    if cluster.results(pool)[1] and (missing := cluster.results(pool)[1]):
        raise RolloutStopError("unknown", f"{missing}; --ignore NODE does without it")

    # The journal keeps the progress in the cluster, and locks the pools against other rollouts.
    journal = Journal(cluster, pools, narrator)
    command_line = ascii([options["deploy"], *options["backends"], *options["steps"]])
    checksum = f"{zlib.crc32(command_line.encode()):x}"
    earlier = journal.progress
    if earlier.plan == checksum and not options["restart"]:
        activity = "rollback" if earlier.failure else "rollout"
        narrator.record_event(f"continuing an interrupted {activity}; --restart would begin again")
    else:
        # Start afresh, but remember which backends the earlier rollout has taken out of service
        # (`held`), and which of its commands may still be running (`script`).
        journal.progress = RolloutProgress(plan=checksum, held=earlier.held, script=earlier.script)

    rollout = _build_rollout(cluster, pool, journal, narrator, options)
    steps = rollout.plan()
    for step in journal.progress.done:
        narrator.record_step(step, "done", "before the interruption")
    if options["dry_run"]:
        rollout.measure_traffic()
        for number, step in enumerate(steps, 1):
            narrator.record_step(step, "planned", f"step {number} of {len(steps)}")
        return "this was a dry run, and nothing was changed"

    with journal.locked():
        try:
            return rollout.run()
        finally:
            if journal.progress.plan:  # A rollout clears this when it has ended.
                out = "".join(f"{name} is out of service; " for name in journal.progress.held)
                narrator.warn(f"{out}nothing watches the release until you repeat this command")


def _build_rollout(
    cluster: RolloutCluster,
    pool: str,
    journal: Journal,
    narrator: Narrator,
    options: Mapping[str, Any],
) -> CanaryRelease | RollingDeployment:
    """Return the canary release or the rolling deployment that `options` ask for."""
    errors_max = options["max_errors"] / 100
    timeout_s = options["timeout"]
    limits = Thresholds(
        options["min_requests"], errors_max, options["max_slowdown"], options["max_refusals"] / 100
    )
    watch = ReleaseWatch(
        cluster, narrator, limits, observe_s=options["observe"], timeout_s=timeout_s
    )
    if options["canary"]:
        return CanaryRelease(cluster, pool, watch, journal, narrator, options["steps"])
    times = {"drain_s": options["drain"], "move_s": options["move"], "finish_s": timeout_s}
    steering = PoolSteering(
        cluster, pool, journal, narrator, **times, cut_after_s=options["cut_after"]
    )
    commands = {role: options[role] or "" for role in ("deploy", "rollback")}
    scripts = Scripts(commands, journal, narrator, timeout_s=options["command_timeout"])
    return RollingDeployment(steering, scripts, watch, journal, narrator, options["backends"])
