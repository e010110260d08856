"""Builds and discards a data plane, so that the next one in this process is built quickly.

Validators, regular expressions and constructors are created when they are first used. That takes a
tenth of a second, and several times as long on a busy machine, which is too long while clients wait
for a hot upgrade. So a new main process, and the process from which workers are forked, do it in
advance. No connections are made, and none are accepted.
"""

import trio

from meshlb.config.schema import Settings
from meshlb.core.affinity.pins.table import ClosedTable
from meshlb.net.containment import run_once
from meshlb.net.reactor import Reactor
from meshlb.proxy.data_plane.reload_preparation import ProcessRole
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.workers.health import FailureReporter

DUMMY_SETTINGS = {
    "node": {"name": "warm-up"},
    "listener": [{"name": "web", "bind": "127.0.0.1:0", "pool": "app"}],
    "pool": {
        "app": {
            "sticky": [{"by": "cookie"}],
            "backend": [{"name": "s1", "address": "127.0.0.1:1"}],
        }
    },
}


async def warm_up() -> None:
    """Build everything that serves clients, and discard it; a failure only costs time later."""
    await run_once("warm-up", _build_and_discard)


async def _build_and_discard() -> None:
    reactor = Reactor()
    try:
        plane = DataPlane(
            Settings.model_validate(DUMMY_SETTINGS),
            ClosedTable(),
            reactor=reactor,
            table_now=trio.current_time,
            cookie_secrets=(bytes(32),),
            key_secret=bytes(32),
            # This role runs no health checks, and discards reports of failures.
            role=ProcessRole(
                make_health_source=lambda pools: FailureReporter(pools, lambda message: None)
            ),
        )

        async def run(*, task_status: trio.TaskStatus[None]) -> None:
            # The event is never set, so the listener accepts no clients.
            await plane.run(may_listen=trio.Event(), task_status=task_status)

        async with trio.open_nursery() as nursery:
            await nursery.start(run)
            nursery.cancel_scope.cancel()
    finally:
        reactor.close()
