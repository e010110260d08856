"""Finds out, after a command, whether its change is in force at every node and worker.

Suppose a script runs `meshlb drain web1`, but one worker has not applied the drain yet. So that the
script can tell, the admin API asks all nodes before it responds, and lists those that lag behind.
It also adds the warnings from `consequences`. In the same way, it can have all nodes probe a
backend.

An override is a state or weight that a command has set, and that takes precedence over the
configuration. A split divides a route's new sessions between pools.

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
from meshlb.workers.health import ACK_WAIT_S_MAX

ROUND_TRIP_S: Final = 1.5
"""The time allowed for the network round trip, in addition to the check itself."""

POLL_S: Final = 0.02

WARNINGS_MAX: Final = 6
"""The most warnings that a node reports, so that they fit into one message."""

SENTENCE_BYTES_MAX: Final = 500
"""The size limit of each warning, and of the reason why a probe has failed."""


class ConfirmPolicy(NamedTuple):
    """Says whether and how the nodes confirm that they have applied the change of a route."""

    is_local: bool = False
    """Whether only the node that gets the request changes, so that no other node is asked."""
    affects_all_pools: bool = False
    """Whether the change may affect pools other than the pool or split in the URL's path."""
    drains_node: bool = False
    """Whether the change drains this node; the others are then only asked if they take clients."""
    skip_because: str = ""
    """The reason why this route needs no confirmation; empty if it needs one."""
    is_read_only: bool = False
    """Whether the route never changes anything, although its method is not GET."""


BY_ALL_NODES: Final = ConfirmPolicy()
"""The default policy: all nodes are asked whether they have applied the change."""


class ChangeQuery(NamedTuple):
    """What a node has to check, in addition to whether its workers are up to date."""

    scope: str = ""
    """The pool or split that may have lost its backends, or `consequences.ALL_POOLS`."""
    forgotten: str = ""
    """The member that `meshlb forget` has removed, and which has to show as left; or empty."""
    unpinned: tuple[SessionKey, ...] = ()
    """The session key whose pin has been removed; there is at most one."""
    epoch: int = 0
    """The epoch (version) of the removed pin. A pin with a higher one was made afterwards."""


class ChangeReport(NamedTuple):
    """The answer to a `ChangeQuery`."""

    doubt: str
    """Why the change may not be in force at the node; empty if it is."""
    is_drained: bool
    """Whether an operator has drained the node."""
    warnings: tuple[str, ...]


class ProbeQuery(NamedTuple):
    """A request to probe a backend now."""

    pool: PoolName
    backend: BackendName


class StateBefore(NamedTuple):
    """A snapshot from before a change, which `Confirmations.confirm_change` compares with."""

    overrides: consequences.OverridesInForce
    config_loaded_at: float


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
    # The nodes that have not answered, each with the reason.
    missing: Mapping[NodeName, str]
    # This is always empty, but 0.10.0 reads it.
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
        """The node's floating addresses; their `is_away` says that it is drained."""
        # An `Inquiry` sends a query to all nodes, each of which answers with the given method.
        # These two also work in a lockdown, while stolen cluster secrets are being replaced.
        self._change_inquiry = Inquiry(
            mesh, "change", ChangeQuery, ChangeReport, self._check_locally, in_lockdown=True
        )
        self._probe_inquiry = Inquiry(
            mesh, "probe", ProbeQuery, str, self._probe_locally, in_lockdown=True
        )

    async def run(self) -> None:
        """Answer the other nodes until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._change_inquiry.run)
            nursery.start_soon(self._probe_inquiry.run)

    async def probe_from_all_nodes(
        self, backend_id: BackendId, ignored: Collection[str]
    ) -> ProbeResults:
        """Have every node probe a backend now, whatever its state, and return the results.

        The nodes in `ignored` are not asked, and not listed as missing.
        """
        timeout_s = self._serving.plane.pools[backend_id[0]].settings.health.timeout_s
        replies = await self._probe_inquiry.ask(
            ProbeQuery(*backend_id), timeout_s=2 * timeout_s + ROUND_TRIP_S, ignored=ignored
        )
        missing = {name: why for name, why in replies.missing.items() if name not in ignored}
        # `proxies` are all members except witnesses, which only vote.
        is_live_node_missing = any(
            member.is_live and member.name in missing for member in self._mesh.proxies()
        )
        return {
            # A node's answer is the fault that it has found, so an empty one means success.
            "passed": not (is_live_node_missing or any(replies.answers.values())),
            "nodes": replies.answers,
            "missing": missing,
            "older": (),
        }

    async def _probe_locally(self, query: ProbeQuery) -> str:
        """Probe a backend from this node; return why that has failed, or "" if it has passed."""
        plane = self._serving.plane
        backend = self._serving.backend(*query)
        if backend is None:
            return "it is not configured"
        fault = await plane.backend_watch.probe_now(backend, plane.pools[query.pool])
        return _truncate(fault)

    def snapshot(self) -> StateBefore:
        """Take a snapshot before a change, to pass to `confirm_change` afterwards."""
        overrides = consequences.OverridesInForce(self._serving.plane)
        return StateBefore(overrides, self._reloader.loaded_at)

    async def confirm_change(
        self,
        query: ChangeQuery,
        before: StateBefore,
        result: Mapping[str, Any],
        policy: ConfirmPolicy,
    ) -> Confirmation | Warnings:
        """Ask the nodes whether they have applied a change, and return the fields that say so.

        Args:
            query: what each node has to check.
            before: the snapshot from before the change.
            result: the handler's result, to which the caller adds the returned fields.
            policy: the route's policy.
        """
        unconfirmed: dict[NodeName, str] = {}
        carry_over_notes = (
            await self._carry_over_split_overrides(before.overrides)
            if policy.affects_all_pools
            else []
        )

        if policy.is_local:
            reports = {self._mesh.name: await self._check_locally(query)}
        else:
            late_nodes = result.get("waiting_for", ())  # The command has waited for them already.
            timeout_s = ROUND_TRIP_S + (0 if policy.drains_node else ACK_WAIT_S_MAX)
            replies = await self._change_inquiry.ask(query, timeout_s=timeout_s, ignored=late_nodes)
            reports = replies.answers
            unconfirmed = replies.missing
            # The late nodes were not asked, so "it does not answer" would be the wrong reason.
            for name in (unconfirmed.keys() & late_nodes) - unreachable_nodes(self._mesh).keys():
                unconfirmed[name] = "it is late; its disk or network may be slow"

        # These nodes answer, but their release has ignored the change.
        for name in reports.keys() & result.get("cannot_enforce", ()):
            doubt = "its release cannot enforce blocks; upgrade it"
            reports[name] = reports[name]._replace(doubt=doubt)

        # Some nodes may have answered that they have not applied the change yet.
        unconfirmed |= {name: report.doubt for name, report in reports.items() if report.doubt}
        warnings = [
            *result.get("warnings", ()),
            *_merge_warnings(reports),
            *carry_over_notes,
            *self._local_warnings(before, result),
        ]

        if policy.drains_node:
            if result["state"] != "up" and all(report.is_drained for report in reports.values()):
                warnings.append(
                    "every node that answers is drained now, so none is ready for new clients;"
                    " run `meshlb ready --node` at one of them"
                )
            return {"warnings": warnings}

        warnings += [f"not confirmed by {name}, as {why}" for name, why in unconfirmed.items()]
        # A configuration push lists the nodes that cannot apply it without an upgrade.
        unconfirmed |= dict.fromkeys(result.get("to_upgrade", ()), "it needs `meshlb upgrade`")
        return {
            "confirmed": [name for name in reports if name not in unconfirmed],
            "behind": [name for name, report in reports.items() if report.doubt],
            "unconfirmed": unconfirmed,
            "warnings": warnings,
        }

    async def _carry_over_split_overrides(self, before: consequences.OverridesInForce) -> list[str]:
        """Keep the operator's weights for splits that have gained pools; return notes for them.

        A split is named after its pools, so a further pool gives it a new name. The override is
        copied to that name, unless the new name has a later override.
        """
        mesh = self._mesh
        notes = []
        for old_name, new_name, weights in list(before.extended_splits()):
            old_override, new_override = (
                mesh.overrides.setting(SPLIT, name, "") for name in (old_name, new_name)
            )
            # If the limit is reached, a warning says later that the weights no longer apply.
            with suppress(OverrideLimitError):
                if old_override and (
                    new_override is None or new_override.stamp_ms < old_override.stamp_ms
                ):
                    await mesh.override_setting(SPLIT, new_name, "", weights)
                    notes.append(
                        f"the weights from `meshlb split` carry over from {old_name} to {new_name}"
                    )
                before.mark_carried_over(old_name)
        return notes

    def _local_warnings(self, before: StateBefore, result: Mapping[str, Any]) -> list[str]:
        """Return this node's warnings about overrides, and about a pushed configuration."""
        plane = self._serving.plane
        reloader = self._reloader
        # Only the result of a push has `taken_by`. A reload lists its warnings in its own result.
        has_loaded_push = "taken_by" in result and reloader.loaded_at != before.config_loaded_at
        warnings = [
            *consequences.warn_if_overruled(plane, self._mesh.overrides, result),
            *consequences.warn_if_ineffective(plane, result),
            *before.overrides.warn_of_ended(),
            *(reloader.warnings if has_loaded_push else ()),
        ]
        return _limit_warnings(iter(dict.fromkeys(warnings)))

    async def _check_locally(self, query: ChangeQuery) -> ChangeReport:
        """Wait briefly until this node and its workers have applied a change, and report on it."""
        serving = self._serving
        with trio.move_on_after(ACK_WAIT_S_MAX):
            while not self._has_change_arrived(query):  # noqa: ASYNC110 - gossip brings it
                await trio.sleep(POLL_S)
            await serving.wait_for_workers()
        why_not_applied = (
            serving.why_workers_lag
            if self._has_change_arrived(query)
            else "it has not heard of it yet"
        )
        warnings = consequences.warn_of_unusable_pools(serving.plane, query.scope)
        return ChangeReport(
            why_not_applied, self._addresses.is_away, tuple(_limit_warnings(warnings))
        )

    def _has_change_arrived(self, query: ChangeQuery) -> bool:
        """Return whether the unpin or the `meshlb forget` in `query` has reached this node.

        The query may overtake these changes. If it names neither, the result is True.
        """
        mesh = self._mesh
        if query.unpinned:
            pin = mesh.table.look_up(query.unpinned[0], mesh.clock.now())
            return pin is None or pin.epoch > query.epoch
        states = {member.state for member in mesh.members() if member.name == query.forgotten}
        return states <= {MemberState.LEFT}  # The member has left, or is unknown.


def _truncate(sentence: str) -> str:
    """Cut `sentence` to `SENTENCE_BYTES_MAX` bytes of UTF-8, without splitting a character."""
    return sentence.encode(errors="replace")[:SENTENCE_BYTES_MAX].decode(errors="ignore")


def _limit_warnings(sentences: Iterator[str]) -> list[str]:
    """Return the first `WARNINGS_MAX` warnings, truncated, and a note if there are more."""
    first = [_truncate(sentence) for sentence in islice(sentences, WARNINGS_MAX)]
    omitted = sum(1 for _ in sentences)
    if omitted:
        return [*first, f"{omitted:,} more warnings are left out; see `meshlb pools`"]
    return first


def _merge_warnings(reports: Mapping[NodeName, ChangeReport]) -> Iterator[str]:
    """Yield each warning once; name the nodes that report it, unless all of them do."""
    for warning in dict.fromkeys(text for report in reports.values() for text in report.warnings):
        names = [name for name, report in reports.items() if warning in report.warnings]
        yield warning if len(names) == len(reports) else f"at {', '.join(names)}, {warning}"
