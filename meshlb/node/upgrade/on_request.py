"""Upgrades that another member asks for, so that one admin API can upgrade a whole cluster.

No node keeps track of the rolling upgrade as a whole: the CLI command decides which node is next,
see `meshlb.cli.steer.rolling_upgrade`.

Spec: protocol/spec/broadcast.md, B120.
"""

import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from meshlb.cluster.asking import Inquiry, truncate_errors
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.secrets import LOCKED_DOWN_MESSAGE
from meshlb.errors import UpgradeError
from meshlb.model import NodeName
from meshlb.net.containment import Contained
from meshlb.node.config.reloading import Reloader
from meshlb.node.upgrade import obstacles
from meshlb.node.upgrade.upgrading import INTERNAL_ERROR, Upgrader
from meshlb.wire.upgrades import UpgradeQuery, UpgradeReport

REPORT_S_MAX: Final = 2.0
"""How long members may take to report their state; then they are missing from the result."""

CHECK_S_MAX: Final = 90.0
"""How long members may take if they also have to check their files and the installed program."""

UPGRADING: Final = "its upgrade is under way"
"""The reason that a node reports for not being ready; other members compare with this text."""


class RequestedUpgrades:
    """Asks all members about their upgrades, and answers their queries about this node."""

    def __init__(
        self,
        mesh: Mesh,
        upgrader: Upgrader,
        reloader: Reloader,
        path: Path,
        *,
        upgrade: Callable[[], Awaitable[object]],
        why_not_ready: Callable[[], str],
    ) -> None:
        """Store the dependencies; `run` starts to answer.

        Args:
            path: this node's configuration file.
            upgrade: begins the upgrade of this node.
        """
        self._mesh = mesh
        self._upgrader = upgrader
        self._reloader = reloader
        self._path = path
        self._upgrade = upgrade
        self._why_not_ready = why_not_ready
        self._upgrade_requested = trio.Event()
        self._check_lock = trio.Lock()
        self._refusals: Sequence[str] = ()
        """Why this node has refused the upgrade that was last requested; empty if it has not."""
        # An `Inquiry` sends a query to all members, including witnesses (those that only vote), and
        # collects their answers.
        self._inquiry = Inquiry(
            mesh,
            "upgrade",
            UpgradeQuery,
            UpgradeReport,
            self._answer,
            with_witnesses=True,
            refusal=lambda: UpgradeReport(*self._state(), faults=(LOCKED_DOWN_MESSAGE,)),
        )

    async def run(self) -> None:
        """Answer, and upgrade this node when asked to, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._inquiry.run)
            while True:
                await self._upgrade_requested.wait()
                with Contained("upgrades") as containment:
                    # This node already reports `UPGRADING`. So if two nodes are told to upgrade at
                    # the same time, at least one of them notices the other.
                    self._refusals = tuple(
                        f"{name} is being upgraded too; run only one upgrade at a time"
                        for name, report in (await self.ask(UpgradeQuery())).items()
                        if report.not_ready == UPGRADING and name != self._mesh.name
                    )
                    if not self._refusals and not self._is_locked_down():
                        with suppress(UpgradeError):  # The log and the next report have the reason.
                            await self._upgrade()
                if containment.has_failed:
                    self._refusals = (INTERNAL_ERROR,)
                self._upgrade_requested = trio.Event()

    async def ask(self, query: UpgradeQuery) -> dict[NodeName, UpgradeReport]:
        """Return the reports of the members that answer in time."""
        timeout_s = CHECK_S_MAX if query.checks else REPORT_S_MAX
        return (await self._inquiry.ask(query, timeout_s=timeout_s)).answers

    async def _answer(self, query: UpgradeQuery) -> UpgradeReport:
        """Return this node's report; if the query names this process, also start its upgrade."""
        upgrader = self._upgrader
        # The query names the PID too, so that a repetition does not upgrade the new process again.
        if (query.member, query.pid) == (self._mesh.name, os.getpid()):
            self._upgrade_requested.set()
        state = self._state()
        check = obstacles.UpgradeCheck(faults=self._refusals or upgrader.faults)
        if query.checks:
            async with self._check_lock:
                if query.release:
                    check = await obstacles.check_release(self._path, query.release)
                else:
                    check = await obstacles.check_installed(self._path, self._reloader.settings)

        faults = truncate_errors(check.faults)
        return UpgradeReport(*state, check.installed, check.has_changes, faults)

    def _state(self) -> tuple[int, str, bool]:
        """Return the PID, why the node is not ready, and whether its container ends with it."""
        upgrader = self._upgrader
        is_busy = self._upgrade_requested.is_set() or upgrader.is_under_way
        return os.getpid(), UPGRADING if is_busy else self._why_not_ready(), upgrader.is_container

    def _is_locked_down(self) -> bool:
        """Return whether the cluster is in lockdown, the state after its secrets were stolen."""
        return self._mesh.keys is not None and self._mesh.keys.is_locked_down
