"""Upgrades the members of a cluster one after the other, through the admin API of one of them.

The node that the command is connected to comes last. Its upgrade may change its admin API. Each run
finds out from the members what is left to do, so nothing has to be saved in order to resume an
interrupted run.
"""

import time
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from meshlb.cli.client import AdminClient, quote_path_segment
from meshlb.cli.exit_codes import FAULTY_CONFIGURATION, NEXT_LINE, NodeRefusedError, echo
from meshlb.cli.steer.own_upgrade import UPGRADE_S_MAX, refuse_old_members, upgrade_node
from meshlb.monitoring.decoded_views import decode_each
from meshlb.version import OLDEST_RELEASE, is_too_old
from meshlb.views import MemberUpgradeView

REQUEST_TIMEOUT_S: Final = 110.0
"""The time-out of a request to `/v1/upgrades`; the node may wait for the checks of all members."""

SILENT_S_MAX: Final = 15.0
"""How long to wait for a member that does not answer, before an upgrade begins.

It may be in the middle of an upgrade that an interrupted run has started.
"""

DEAD_S_MAX: Final = 75.0
"""How long a member may seem dead during its upgrade.

If the new process does not get ready, the old one resumes serving after a minute.
"""

STEADY_S: Final = 2.0
"""How long an upgraded member must stay ready before the next one is upgraded."""


POLL_S: Final = 0.25

Members = Mapping[str, MemberUpgradeView]
"""The items of `/v1/upgrades`, by member name.

An item's `pid` is 0 if the member has not answered.
"""


class RollingUpgrade:
    """Upgrades members one by one. Its methods raise `NodeRefusedError` if it has to stop.

    Attributes:
        upgraded: the members that it has upgraded.
    """

    def __init__(self, client: AdminClient, *, as_json: bool) -> None:
        """With `as_json`, the progress goes to stderr."""
        self._client = client
        self._as_json = as_json
        self.upgraded: list[str] = []

    @property
    def result(self) -> dict[str, list[str]]:
        """The names of the upgraded members, for `--json`; no member is left to do by hand."""
        return {"upgraded": self.upgraded, "by_hand": []}

    def check_downgrade(self, release: str) -> dict[str, list[str]]:
        """Check before a downgrade that `release` knows all options in use; return the JSON."""
        if is_too_old(release):
            raise NodeRefusedError(
                f"meshlb {release} is too old; downgrade all nodes to {OLDEST_RELEASE} first, and"
                " check with that"
            )
        members = self._fetch_members(release=release)
        has_wrong_file = any(member.faults for member in members.values())
        refuse_if_any(
            f"not ready for meshlb {release}",
            _describe_faults(members),
            code=FAULTY_CONFIGURATION if has_wrong_file else "",
        )
        warnings = group_nodes_by_line({name: member.warnings for name, member in members.items()})
        return {"checked": [*members], "warnings": [*warnings]}

    def require_upgradable(self, names: Collection[str] | None = None) -> None:
        """Wait until all members are ready, and refuse if one of `names` runs in a container.

        None stands for all members.
        """
        refuse_if_any(
            "nothing was changed",
            (
                f"{name}: an upgrade would end its container. Give the container the new image or"
                " file, and replace it; see docs/containers.md"
                for name, member in self._wait_until_all_ready().items()
                if member.is_container and (names is None or name in names)
            ),
        )

    def run(self, names: Collection[str] | None = None) -> None:
        """Upgrade the members in `names` (None for all) that need it.

        A member needs an upgrade if another release is installed than it runs, or if its
        configuration file has changes that a reload cannot apply.
        """
        refuse_old_members(self._client)
        self._wait_until_all_ready()
        # Each member checks its files with its installed release.
        members = self._fetch_members(check="true")
        members = {
            name: member for name, member in members.items() if names is None or name in names
        }
        # If a member's installed program runs, and so has a version, the fault is in its file.
        has_wrong_file = any(member.faults and member.installed for member in members.values())
        refuse_if_any(
            "the check failed, so these nodes keep running as they are",
            _describe_faults(members),
            code=FAULTY_CONFIGURATION if has_wrong_file else "",
        )
        to_upgrade = [
            name
            for name, member in members.items()
            if member.installed != member.version or member.has_changes
        ]
        # If all members are containers, refuse even if none of them is due for an upgrade.
        are_all_containers = all(member.is_container for member in members.values())
        self.require_upgradable(names if are_all_containers else to_upgrade)

        # The connected node (`is_self`) sorts last.
        for name, member in sorted(members.items(), key=lambda item: item[1].is_self):
            changes_version = member.installed != member.version
            if name in to_upgrade:
                goal = f"from {member.version} to {member.installed}"
                self._print(f"{name}: upgrading {goal if changes_version else 'to apply its file'}")
                current = self._wait_until_all_ready().get(name)
                if current is None or current.pid != member.pid:
                    raise self._stop_error(
                        f"{name}: something else has just upgraded or stopped it"
                    )
                if member.is_self:
                    self._upgrade_connected(name)
                else:
                    self._upgrade_other(member)
            else:
                self._print(f"{name}: already runs the installed meshlb {member.version}")

    def finish(self) -> None:
        """Print the result."""
        self._print(f"done: upgraded {', '.join(sorted(self.upgraded)) or 'no node'}")

    def _upgrade_connected(self, name: str) -> None:
        """Upgrade the connected node, and follow its admin API if that moves."""
        try:
            _, self._client, description = upgrade_node(self._client)
        except NodeRefusedError as error:
            raise self._stop_error(f"{name}: {error.message}", code=error.code) from None
        self._record_upgraded(name, description)

    def _upgrade_other(self, before: MemberUpgradeView) -> None:
        """Have the connected node upgrade another member, and wait until that is ready again.

        `before` is the member's state before the upgrade.
        """
        name = before.name
        old_pid = before.pid
        self._client.send("POST", f"/v1/upgrades/{quote_path_segment(name)}", pid=str(old_pid))
        changed_at = started_at = time.monotonic()
        last_state = None
        while True:
            current = self._fetch_members().get(name) or MemberUpgradeView(
                name=name, not_ready="it has left"
            )
            state = (current.pid, current.not_ready)
            if state != last_state:
                changed_at = time.monotonic()
            last_state = state
            if not current.not_ready and time.monotonic() >= changed_at + STEADY_S:
                break
            is_lost = not current.pid and time.monotonic() > changed_at + DEAD_S_MAX
            if is_lost or time.monotonic() > started_at + 2 * UPGRADE_S_MAX:
                reason = current.not_ready or "it keeps restarting"
                raise self._stop_error(f"{name}: has not come back, as {reason}; see its log")
            time.sleep(POLL_S)
        if current.pid == old_pid:  # The old process has resumed.
            faults = [f"{name}: {fault}" for fault in current.faults]
            raise self._stop_error(f"{name}: not upgraded, and serves as before", *faults)
        version = current.version or before.installed
        self._record_upgraded(name, f"process {current.pid}, meshlb {version}")

    def _wait_until_all_ready(self) -> Members:
        """Wait until all members are ready, and return them.

        The other members have to stand in for the one that is being upgraded.
        """
        started_at = time.monotonic()
        printed = set[str]()
        while True:
            members = self._fetch_members()
            unready = [
                member for member in members.values() if member.not_ready or not member.version
            ]
            if not unready:
                return members
            reasons = [
                f"{member.name}: {member.not_ready or 'it is starting'}" for member in unready
            ]
            # A member that answers may be starting a new process, which takes longer.
            do_all_answer = all(member.pid for member in unready)
            timeout_s = UPGRADE_S_MAX if do_all_answer else SILENT_S_MAX
            if time.monotonic() > started_at + timeout_s:
                raise self._stop_error(
                    *reasons,
                    "all members must be ready. Start or `meshlb forget` a missing one; or do"
                    " without it, by `meshlb push --for-upgrade` and `meshlb upgrade` on each node",
                )
            for reason in sorted({*reasons} - printed):
                echo(f"waiting for {reason}", err=True)
                printed.add(reason)
            time.sleep(POLL_S)

    def _fetch_members(self, **query: str) -> Members:
        answer = self._client.send(
            "GET", "/v1/upgrades", timeout_s=REQUEST_TIMEOUT_S, is_interim=False, **query
        )
        return {view.name: view for view in decode_each(MemberUpgradeView, answer["upgrades"])}

    def _record_upgraded(self, name: str, process: str) -> None:
        self.upgraded.append(name)
        self._print(f"{name}: upgraded: {process}")

    def _stop_error(self, *reasons: str, code: str = "") -> NodeRefusedError:
        """Return an error with `reasons`, what was upgraded so far, and how to continue."""
        done = ", ".join(self.upgraded) or "no node"
        advice = f"stopped after upgrading {done}; to continue, run this command again"
        return NodeRefusedError(NEXT_LINE.join([*reasons, advice]), code=code)

    def _print(self, line: str) -> None:
        echo(line, err=self._as_json)


def _describe_faults(members: Members) -> list[str]:
    """Return each fault of a check once, with the members that have it."""
    faults_by_member = {
        name: member.faults if member.pid else [f"not checked, as {member.not_ready}"]
        for name, member in members.items()
    }
    return [
        f"{', '.join(names)}: {fault}"
        for fault, names in group_nodes_by_line(faults_by_member).items()
    ]


def group_nodes_by_line(lines_by_node: Mapping[str, Iterable[str]]) -> dict[str, list[str]]:
    """Invert a mapping from nodes to lines of text, so that each line is printed only once."""
    nodes_by_line: dict[str, list[str]] = {}
    for name, node_lines in lines_by_node.items():
        for line in dict.fromkeys(node_lines):
            nodes_by_line.setdefault(line, []).append(name)
    return nodes_by_line


def refuse_if_any(summary: str, faults: Iterable[str], *, code: str = "") -> None:
    """Raise `NodeRefusedError` with a line for each fault, if there is one."""
    if lines := [*faults]:
        raise NodeRefusedError(summary, code=code, faults=lines)
