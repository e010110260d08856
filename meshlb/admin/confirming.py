"""Finds out, after a command, whether its change is in force at every node and worker.

Suppose a script runs `meshlb drain web1`, but one worker has not applied the drain yet. So that the
script can tell, the admin API asks all nodes before it responds, and lists those that lag behind,
with warnings from `consequences`. In the same way, it can have all nodes probe a backend.

Spec: protocol/spec/broadcast.md, B44 to B46.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple, TypedDict

import trio

from meshlb.admin.commands import consequences
from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.asking import Inquiry, unreachable_nodes
from meshlb.cluster.backends.overrides import OverrideLimitError
from meshlb.cluster.backends.split_overrides import SPLIT
from meshlb.cluster.mesh import Mesh
from meshlb.model import BackendId, BackendName, MemberState, NodeName, PoolName, SessionKey
from meshlb.node.config.reloading import Reloader
from meshlb.node.serving import Serving
from meshlb.workers.health import CAUGHT_UP_S_MAX

TRAVEL_S: Final = 1.5
"""The time allowed for the network round trip, in addition to the check itself."""

POLL_S: Final = 0.02

WARNINGS_MAX: Final = 6
SENTENCE_BYTES_MAX: Final = 500
"""A node reports at most so many sentences of this length, so that they fit one message."""


class Change(NamedTuple):
    """How the requests to a route are confirmed."""

    is_local: bool = False
    """Whether only the node that is asked changes."""
    affects_all_pools: bool = False
    """Whether the change may affect pools other than the pool or split in the URL's path."""
    drains_node: bool = False
    """Whether it drains this node; then the others are only asked if they still take clients."""
    exempt: str = ""
    """Why no confirmation follows; empty if one does."""


BY_ALL_NODES: Final = Change()


class ChangeQuery(NamedTuple):
    """What a node has to check, in addition to whether its workers are up to date."""

    scope: str = ""
    """The pool or split that may have lost its backends, or `consequences.EVERYTHING`."""
    forgotten: str = ""
    unpinned: tuple[SessionKey, ...] = ()
    epoch: int = 0
    """The epoch of the removed pin, whose key is the only item of `unpinned`."""


class ChangeReport(NamedTuple):
    """The answer to a `ChangeQuery`."""

    doubt: str
    """Why the change may not be in force at the node; empty if it is."""
    is_drained: bool
    warnings: tuple[str, ...]


class ProbeQuery(NamedTuple):
    """A request to probe a backend now."""

    pool: PoolName
    backend: BackendName


class StateBefore(NamedTuple):
    """A snapshot from before a change, which `Confirmations.of_change` compares with."""

    overrides: consequences.OverridesInForce
    loaded_at: float


class Warnings(TypedDict):
    """What the author of a change should know."""

    warnings: list[str]
    """Sentences for people, each with what to do."""


class Confirmation(Warnings):
    """Where a change is in force."""

    confirmed: list[NodeName]
    """The nodes whose workers all have the change."""
    unconfirmed: dict[NodeName, str]
    """The other nodes, each with the reason."""
    behind: list[NodeName]
    """The unconfirmed nodes that have answered."""


class ProbeResults(TypedDict):
    """The results of one health check from each node."""

    passed: bool
    """Whether it has passed at all live nodes."""
    nodes: Mapping[NodeName, str]
    """The fault that each node has found, or an empty text."""
    missing: Mapping[NodeName, str]
    older: Sequence[NodeName]


class Confirmations:
    """Asks all nodes to confirm changes and probe backends, and answers such requests."""

    def __init__(
        self, mesh: Mesh, serving: Serving, reloader: Reloader, addresses: FloatingAddresses
    ) -> None:
        self._mesh = mesh
        self._serving = serving
        self._reloader = reloader
        self._addresses = addresses
        self._changes = Inquiry(
            mesh, "change", ChangeQuery, ChangeReport, self._check, in_lockdown=True
        )
        self._probes = Inquiry(mesh, "probe", ProbeQuery, str, self._probe, in_lockdown=True)

    async def run(self) -> None:
        """Answer the other nodes until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._changes.run)
            nursery.start_soon(self._probes.run)

    async def of_health(self, backend: BackendId, ignored: Collection[str]) -> ProbeResults:
        """Have every node probe a backend now, whatever its state, and return the results."""
        timeout_s = self._serving.plane.pools[backend[0]].settings.health.timeout_s
        found = await self._probes.ask(
            ProbeQuery(*backend), timeout_s=2 * timeout_s + TRAVEL_S, ignored=ignored
        )
        missing = {name: why for name, why in found.missing.items() if name not in ignored}
        is_silent = any(m.is_live and m.name in missing for m in self._mesh.proxies())
        return {
            "passed": not (is_silent or any(found.answers.values())),
            "nodes": found.answers,
            "missing": missing,
            "older": found.older,
        }

    async def _probe(self, query: ProbeQuery) -> str:
        plane, backend = self._serving.plane, self._serving.backend(*query)
        if backend is None:
            return "it is not configured"
        fault = await plane.backend_watch.probe_now(backend, plane.pools[query.pool])
        return _cut(fault)

    def before_change(self) -> StateBefore:
        """Take a snapshot before a change, to pass to `of_change` afterwards."""
        overrides = consequences.OverridesInForce(self._serving.plane)
        return StateBefore(overrides, self._reloader.loaded_at)

    async def of_change(
        self,
        query: ChangeQuery,
        before: StateBefore,
        answer: Mapping[str, Any],
        change: Change,
    ) -> Confirmation | Warnings:
        """Return the fields to add to the `answer` of a command that has changed something."""
        unconfirmed: dict[NodeName, str] = {}
        carried = await self._carry_over(before.overrides) if change.affects_all_pools else []
        if change.is_local:
            reports = {self._mesh.name: await self._check(query)}
            older: Collection[NodeName] = ()
        else:
            late = answer.get("waiting_for", ())  # The command has waited for them already.
            timeout_s = TRAVEL_S + (0 if change.drains_node else CAUGHT_UP_S_MAX)
            found = await self._changes.ask(query, timeout_s=timeout_s, ignored=late)
            reports = found.answers
            unconfirmed = found.missing
            older = found.older
            for name in (unconfirmed.keys() & late) - unreachable_nodes(self._mesh).keys():
                unconfirmed[name] = "it is late; its disk or network may be slow"
        unconfirmed |= {name: each.doubt for name, each in reports.items() if each.doubt}
        warnings = [*_merged(reports), *carried, *self._of_overrides(before, answer)]
        if change.drains_node:
            if (
                answer["state"] != "up"
                and not older
                and all(each.is_drained for each in reports.values())
            ):
                warnings.append(
                    "every node that answers is drained now, so none is ready for new clients;"
                    " run `meshlb ready --node` at one of them"
                )
            return {"warnings": warnings}
        warnings += [f"not confirmed by {name}, as {why}" for name, why in unconfirmed.items()]
        unconfirmed |= dict.fromkeys(answer.get("to_upgrade", ()), "it needs `meshlb upgrade`")
        return {
            "confirmed": [name for name in reports if name not in unconfirmed],
            "behind": [name for name, each in reports.items() if each.doubt],
            "unconfirmed": dict.fromkeys(older, "its release cannot confirm changes") | unconfirmed,
            "warnings": warnings,
        }

    async def _carry_over(self, before: consequences.OverridesInForce) -> list[str]:
        """Copy a split's override to its new name, unless that has a later one; return notes."""
        mesh = self._mesh
        notes = []
        for old, new, weights in list(before.extended_splits()):
            source, target = (mesh.overrides.setting(SPLIT, name, "") for name in (old, new))
            with suppress(OverrideLimitError):  # A warning then says that the weights have ended.
                if source and (target is None or target.stamp_ms < source.stamp_ms):
                    await mesh.override_setting(SPLIT, new, "", weights)
                    notes.append(f"the weights from `meshlb split` carry over from {old} to {new}")
                before.mark_carried_over(old)
        return notes

    def _of_overrides(self, before: StateBefore, answer: Mapping[str, Any]) -> list[str]:
        plane = self._serving.plane
        reloader = self._reloader
        is_pushed = "taken_by" in answer and reloader.loaded_at != before.loaded_at
        found = [
            *consequences.overruled(plane, self._mesh.overrides, answer),
            *consequences.hidden_effects(plane, answer),
            *before.overrides.ended(),
            *(reloader.warnings if is_pushed else ()),  # A reload has them in `changes`.
        ]
        return _shortened(iter(dict.fromkeys(found)))

    async def _check(self, query: ChangeQuery) -> ChangeReport:
        serving = self._serving
        with trio.move_on_after(CAUGHT_UP_S_MAX):
            while not self._has_arrived(query):  # noqa: ASYNC110 - gossip brings it
                await trio.sleep(POLL_S)
            await serving.caught_up()
        doubt = serving.why_behind if self._has_arrived(query) else "it has not heard of it yet"
        closed = consequences.without_backend(serving.plane, query.scope)
        return ChangeReport(doubt, self._addresses.is_away, tuple(_shortened(closed)))

    def _has_arrived(self, query: ChangeQuery) -> bool:
        """Return whether an unpin or a `forget` has arrived; the query may overtake it."""
        mesh = self._mesh
        if query.unpinned:
            pin = mesh.table.look_up(query.unpinned[0], mesh.clock.now())
            return pin is None or pin.epoch > query.epoch
        states = {member.state for member in mesh.members() if member.name == query.forgotten}
        return states <= {MemberState.LEFT}


def _cut(sentence: str) -> str:
    return sentence.encode(errors="replace")[:SENTENCE_BYTES_MAX].decode(errors="ignore")


def _shortened(sentences: Iterator[str]) -> list[str]:
    first = [_cut(each) for each in islice(sentences, WARNINGS_MAX)]
    more = sum(1 for _ in sentences)
    return [*first, f"{more:,} more warnings are left out; see `meshlb pools`"] if more else first


def _merged(reports: Mapping[NodeName, ChangeReport]) -> Iterator[str]:
    """Yield each warning once, with its nodes unless all of them have it."""
    for warning in dict.fromkeys(each for report in reports.values() for each in report.warnings):
        names = [name for name, report in reports.items() if warning in report.warnings]
        yield warning if len(names) == len(reports) else f"at {', '.join(names)}, {warning}"
