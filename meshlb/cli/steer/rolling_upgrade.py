"""Upgrades the members of a cluster one after the other, through the admin API of one of them.

That node comes last, because its upgrade may change its admin API, or be a downgrade to a release
that cannot ask the others. Each run finds out from the members what is left to do, so an
interrupted run needs no record.
"""

import time
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from meshlb.cli.client import AdminClient, in_path
from meshlb.cli.exit_codes import IncompleteChangeError, NodeRefusedError, echo
from meshlb.cli.queries import ask_members
from meshlb.cli.steer.own_upgrade import UPGRADE_S_MAX, upgrade_node
from meshlb.monitoring.decoded_views import decode_each
from meshlb.views import MemberUpgradeView, MemberView

ASK_S_MAX: Final = 110.0
"""How long to wait for the node, which waits for the checks of all members."""

AWAY_S_MAX: Final = 15.0
"""How long to wait for a silent member, which an interrupted run may have left in its upgrade."""

DEAD_S_MAX: Final = 75.0
"""How long a member may seem dead in its upgrade: the old process resumes after a minute."""

STEADY_S: Final = 2.0
"""How long an upgraded member must stay ready before the next one has its turn."""

OLDER_STEADY_S: Final = 6.0
"""`STEADY_S` for releases up to 0.4.1, which do not report, so only probes detect a crash."""

POLL_S: Final = 0.25

Members = Mapping[str, MemberUpgradeView]
"""The items of `/v1/upgrades`, by their names."""


class RollingUpgrade:
    """Upgrades members one by one. Its methods raise `NodeRefusedError` if it has to stop.

    Attributes:
        upgraded: the members that it has upgraded.
        by_hand: the members of releases up to 0.4.1, which only their own admin API can upgrade.
    """

    def __init__(self, client: AdminClient, *, as_json: bool) -> None:
        """With `as_json`, the progress goes to stderr."""
        self._client = client
        self._as_json = as_json
        self.upgraded: list[str] = []
        self.by_hand: list[str] = []

    @property
    def result(self) -> dict[str, list[str]]:
        """The attributes, for `--json`."""
        return {"upgraded": self.upgraded, "by_hand": self.by_hand}

    def check_for(self, release: str) -> dict[str, list[str]]:
        """Make sure that `release` knows all options in use; return the result for `--json`."""
        members = self._ask(release=release)
        refuse_if_any(f"not ready for meshlb {release}", _faults(members))
        warnings = by_line({name: each.warnings for name, each in members.items()})
        return {"checked": [*members], "warnings": [*warnings]}

    def check_ready(self, names: Collection[str] | None = None) -> None:
        """Make sure that all members are ready, and that none of `names` is a container."""
        refuse_if_any(
            "nothing was changed",
            (
                f"{name}: an upgrade would end its container. Give the container the new image or"
                " file, and replace it; see docs/containers.md"
                for name, each in self._when_ready().items()
                if each.is_container and (names is None or name in names)
            ),
        )

    def run(self, names: Collection[str] | None = None) -> None:
        """Upgrade those of `names`, or of all members, whose installed release or file needs it."""
        if "upgrades" not in (own := own_member(self._client)).features:
            self._upgrade_own(own.name)  # Up to 0.4.1, a node cannot ask the others.
            if "upgrades" not in own_member(self._client).features:
                raise IncompleteChangeError(
                    f"the release at {own.name} cannot upgrade other nodes: run `meshlb upgrade`"
                    " on each of them, one after the other"
                )
        self._when_ready()
        members = self._ask(check="true")
        members = {name: each for name, each in members.items() if names is None or name in names}
        refuse_if_any("the check failed, so these nodes keep running as they are", _faults(members))
        due = [n for n, m in members.items() if m.installed != m.version or m.has_changes]
        self.check_ready(names if all(each.is_container for each in members.values()) else due)
        for name, each in sorted(members.items(), key=lambda item: item[1].is_self):
            is_other = each.installed != each.version
            if name in self.upgraded:
                continue
            if each.is_older:
                self.by_hand.append(name)
            elif name in due:
                goal = f"from {each.version} to {each.installed}"
                self._print(f"{name}: upgrading {goal if is_other else 'to apply its file'}")
                if (now := self._when_ready().get(name)) is None or now.pid != each.pid:
                    raise self._stopped(f"{name}: something else has just upgraded or stopped it")
                self._upgrade_own(name) if each.is_self else self._upgrade_other(each)
            else:
                self._print(f"{name}: already runs the installed meshlb {each.version}")

    def finish(self) -> None:
        """Print the result, or raise `IncompleteChangeError` if members need a manual upgrade."""
        if self.by_hand:
            raise IncompleteChangeError(
                f"left out {', '.join(self.by_hand)}, because releases up to 0.4.1 do not upgrade"
                " from another node. Run `meshlb upgrade` on each that needs it, one at a time"
            )
        self._print(f"done: upgraded {', '.join(sorted(self.upgraded)) or 'no node'}")

    def _upgrade_own(self, name: str) -> None:
        try:
            _, self._client, process = upgrade_node(self._client)
        except NodeRefusedError as error:
            raise self._stopped(f"{name}: {error.message}") from None
        self._done(name, process)

    def _upgrade_other(self, before: MemberUpgradeView) -> None:
        name = before.name
        pid = before.pid
        self._client.send("POST", f"/v1/upgrades/{in_path(name)}", pid=str(pid))
        changed_at = begun_at = time.monotonic()
        last = None
        while True:
            now = self._ask().get(name) or MemberUpgradeView(name=name, not_ready="it has left")
            if last != (last := (now.pid, now.not_ready)):
                changed_at = time.monotonic()
            steady_s = STEADY_S if now.pid else OLDER_STEADY_S
            if not now.not_ready and time.monotonic() >= changed_at + steady_s:
                break
            is_lost = not now.pid and time.monotonic() > changed_at + DEAD_S_MAX
            if is_lost or time.monotonic() > begun_at + 2 * UPGRADE_S_MAX:
                reason = now.not_ready or "it keeps restarting"
                raise self._stopped(f"{name}: has not come back, as {reason}; see its log")
            time.sleep(POLL_S)
        if now.pid == pid:
            faults = [f"{name}: {fault}" for fault in now.faults]
            raise self._stopped(f"{name}: not upgraded, and serves as before", *faults)
        process = f"process {now.pid}, " if now.pid else ""
        self._done(name, f"{process}meshlb {now.version or before.installed}")

    def _when_ready(self) -> Members:
        """Return the members once all are ready: an upgrade needs the others to stand in."""
        begun_at = time.monotonic()
        printed = set[str]()
        while True:
            members = self._ask()
            late = [each for each in members.values() if each.not_ready or not each.version]
            if not late:
                return members
            reasons = [f"{each.name}: {each.not_ready or 'it is starting'}" for each in late]
            timeout_s = UPGRADE_S_MAX if all(each.pid for each in late) else AWAY_S_MAX
            if time.monotonic() > begun_at + timeout_s:
                raise self._stopped(
                    *reasons,
                    "all members must be ready. Start or `meshlb forget` a missing one; or do"
                    " without it, by `meshlb push --for-upgrade` and `meshlb upgrade` on each node",
                )
            for reason in sorted({*reasons} - printed):
                echo(f"waiting for {reason}", err=True)
                printed.add(reason)
            time.sleep(POLL_S)

    def _ask(self, **query: str) -> Members:
        answer = self._client.send("GET", "/v1/upgrades", timeout_s=ASK_S_MAX, **query)
        return {each.name: each for each in decode_each(MemberUpgradeView, answer["upgrades"])}

    def _done(self, name: str, process: str) -> None:
        self.upgraded.append(name)
        self._print(f"{name}: upgraded: {process}")

    def _stopped(self, *reasons: str) -> NodeRefusedError:
        done = ", ".join(self.upgraded) or "no node"
        advice = f"stopped after upgrading {done}; to continue, run this command again"
        return NodeRefusedError("\nmeshlb: ".join([*reasons, advice]))

    def _print(self, line: str) -> None:
        echo(line, err=self._as_json)


def own_member(client: AdminClient) -> MemberView:
    """Return the item of `/v1/members` for the node that is asked."""
    return next(each for each in ask_members(client) if each.is_self)


def _faults(members: Members) -> list[str]:
    """Return each fault of a check once, with the members that have it."""
    found = {
        name: each.faults if each.pid else [f"not checked, as {each.not_ready}"]
        for name, each in members.items()
        if not each.is_older
    }
    return [f"{', '.join(names)}: {fault}" for fault, names in by_line(found).items()]


def by_line(lines: Mapping[str, Iterable[str]]) -> dict[str, list[str]]:
    """Return for each line the nodes that have reported it."""
    nodes: dict[str, list[str]] = {}
    for name, own in lines.items():
        for line in dict.fromkeys(own):
            nodes.setdefault(line, []).append(name)
    return nodes


def refuse_if_any(summary: str, faults: Iterable[str]) -> None:
    """Raise `NodeRefusedError` with a line for each fault, if there is one."""
    if lines := [*faults]:
        raise NodeRefusedError("\nmeshlb: ".join([summary, *lines]))
