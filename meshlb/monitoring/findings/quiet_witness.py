"""Decides when a witness loads its monitoring, and with it the rules for findings.

A witness stays small while all is well. The other members see whether it answers; only what is
wrong on its own machine needs its own report. If it has a webhook, so does the loss of the others.
"""

from typing import TYPE_CHECKING, Final

import trio

from meshlb.config.certificates.dates import utc_now
from meshlb.core.fitness.checks import Check
from meshlb.monitoring.facts.machine_limits import measure

if TYPE_CHECKING:
    from meshlb.node.wiring import Node

LOOK_EVERY_S: Final = 10.0


async def wait_until_needed(node: "Node") -> None:
    """Return once the admin API has a request, or the witness has something to report."""
    while True:
        with trio.move_on_after(LOOK_EVERY_S):
            await trio.lowlevel.wait_readable(node.parts.listening.admin.sock)
            return
        if _has_trouble(node):
            return


def _has_trouble(node: "Node") -> bool:
    dates, now = node.reloader.dates, utc_now()
    return bool(
        (node.voting is not None and node.voting.shared.degraded)
        or (node.reloader.settings.webhook is not None and not node.mesh.is_quorate)
        or any(
            each.check is Check.DISK_HUNG and node.mesh.name in each.members
            for each in node.mesh.fitness.diagnoses()
        )
        or (node.mesh.keys is not None and node.mesh.keys.lacks_new_secret)
        or node.absent.hosts()
        or node.reloader.last_failure
        or node.reloader.credentials.refused
        or node.parts.upgrader.failed_at
        or any(each.warning(now) for each in dates.lifetimes)
        or dates.of_trust(now)
        or node.certificate_watch.warnings
        or any(each.is_near(1.0) for each in measure([node.parts.directory.path], []))
    )
