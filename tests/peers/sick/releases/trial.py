"""Runs one row at one version."""

import time
from contextlib import ExitStack
from pathlib import Path

from tests.peers.sick.releases.site import Program, ReleaseSite
from tests.peers.sick.releases.table import HARMLESS, EventRow
from tests.peers.sick.releases.verdicts import Figures

CALM_S = 10.1
"""How long users run before the event, so that the nodes learn what is usual.

It is not a multiple of their pauses. Otherwise chance decides whether a cut falls between a new
client's connection and its greeting, for which that client then waits in vain at any version.
"""
AFTERMATH_S_MIN = 5.0
LAG_S_MAX = 1.5
"""A run whose users had to wait longer for a CPU is void: its failures could hide a difference."""


class BusyMachineError(Exception):
    """The run is void, through no fault of the version."""


def run(row: EventRow, program: Program, folder: Path) -> Figures:
    """Return the harm of the event, and list it in the file `harms`.

    Raises:
        AssertionError: if the site did not work before the event, the event did not happen,
            or a harmless event ended the witness, which no user notices.
        BusyMachineError: if the users had to wait for a CPU.
    """
    with ExitStack() as stack:
        site = ReleaseSite(program, row.shape, folder, stack, row.setup)
        users = site.users
        site.crowd.start(
            users.begin(
                held=row.held,
                pause_s=row.pause_s,
                has_orders=row.has_orders,
                has_database=row.has_database,
            )
        ).result()
        time.sleep(CALM_S)
        assert not users.harms, f"users are harmed before the event: {users.harms[0][2]}"
        assert all(each.down.received_bytes for each in [*site.crowd.streams.values()]), (
            "a long-lived connection does not open"
        )
        began_at = time.time()
        proof = row.event(site)
        time.sleep(max(AFTERMATH_S_MIN, began_at + row.watched_s - time.time()))
        figures = site.crowd.start(users.finish()).result()
        lines = [
            f"{time.strftime('%T UTC', time.gmtime(began_at))}: {site.sick.name} had the address"
        ]
        lines += [f"{at - began_at:5.1f} s {figure}: {text}" for at, figure, text in users.harms]
        waited_s, came_at = users.longest_wait
        lines += [f"{came_at - began_at:5.1f} s waited: a new client, for {waited_s:.1f} s"]
        for node, service in site.services.items():
            lines += [f"{node.name} was restarted: {reason}" for reason in service.restarts]
        (folder / "harms").write_text("\n".join(lines) + "\n")
        if users.lag_s >= LAG_S_MAX:
            raise BusyMachineError(f"users lag {users.lag_s:.1f} s")
        if row in HARMLESS and row.shape == "witness":
            assert not site.services[site.nodes[-1]].restarts, "the witness has crashed"
        assert proof(), "the event had no effect"
        return figures
