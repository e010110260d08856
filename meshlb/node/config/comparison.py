"""Detects configuration drift: TOML tables that differ between members.

Suppose a pool was edited at one node of three. Members exchange a digest of each table (see
`meshlb.config.table_digests`). Once no node has changed that table for `SETTLE_S`, `meshlb status`
names the node that differs from most.

Spec: protocol/spec/broadcast.md, B48.
"""

from collections.abc import Hashable, Iterable, Mapping
from typing import Final, NamedTuple

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import Reports, Until
from meshlb.model import NodeName
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic

SETTLE_S: Final = 20.0
"""How long a difference must stay unchanged to be reported: a tool may be updating node by node."""

TABLES_MAX: Final = 10_000
"""The most tables in a configuration; one with more is not compared."""

ROW_LENGTH_MAX: Final = 128
"""The greatest length of a table's name and its digest together."""

REDIS_PASSWORD: Final = "the Redis password"
"""The name under which a fingerprint of that password is compared like a table."""

Digests = Mapping[str, bytes]
"""The digest of each table, by the table's name, such as `pool.app`."""


class TablesPage(NamedTuple):
    """One message of a node's report; its rows are the names and digests of some tables."""

    is_first: bool
    is_last: bool
    rows: tuple[tuple[str, bytes], ...]


# With `in_lockdown`, a topic stays in use while the cluster replaces stolen secrets.
TABLES: Final = Topic("configuration-tables", TablesPage, in_lockdown=True)


class _MemberTables(NamedTuple):
    """The last complete report of a member, and the pages of its next one."""

    complete: Digests
    arriving: dict[str, bytes] | None = None
    """The rows of the next report so far; None unless one is partly received."""


class TableComparison:
    """Exchanges the digests of tables with the other members, and finds who differs."""

    def __init__(self, mesh: Mesh, own_digests: Digests) -> None:
        """Send `own_digests` to each member that connects."""
        self._mesh = mesh
        self._own_digests = _bounded(own_digests)
        self._settles_at: dict[str, float] = {}
        """For each recently changed table, the time from which a difference is reported."""
        self._reported: set[str] = set()
        """The tables that `settled_differences` found to differ last time."""
        self._reports = Reports[_MemberTables](
            mesh, TABLES, self._receive, Until.GONE, on_reconnected=self._send
        )
        """The latest report of each other member, kept until that member is dead or has left."""

    def set_own_digests(self, own_digests: Digests) -> None:
        """Replace this node's digests, and tell the members if they have changed."""
        if (own_digests := _bounded(own_digests)) != self._own_digests:
            self._note_changes(self._own_digests, own_digests)
            self._own_digests = own_digests
            self._send()

    def differences_between(self, member: NodeName, other_member: NodeName) -> list[str]:
        """Return the tables in which two members differ now, as far as that is known."""
        ours = self._digests_of(member)
        theirs = self._digests_of(other_member)
        return sorted(_differing_tables(ours, theirs)) if ours and theirs else []

    def settled_differences(
        self, members: Iterable[NodeName]
    ) -> dict[NodeName, tuple[NodeName, list[str]]]:
        """Map each member that differs from most to (a typical member, the differing tables).

        Tables that have changed within `SETTLE_S` are left out, unless they are reported already.
        """
        digests_by_member = {
            name: digests for name in sorted(members) if (digests := self._digests_of(name))
        }
        first_digests = next(iter(digests_by_member.values()), {})
        now = trio.current_time()
        self._settles_at = {
            table: settles_at for table, settles_at in self._settles_at.items() if settles_at > now
        }
        differing = set[str]().union(
            *(
                _differing_tables(first_digests, other_digests)
                for other_digests in digests_by_member.values()
            )
        )
        newly_changed = self._settles_at.keys() - self._reported
        self._reported = differing - newly_changed
        if not self._reported:
            return {}

        reported_digests = {
            name: tuple(map(digests.get, self._reported))
            for name, digests in digests_by_member.items()
        }
        return {
            name: (typical, sorted({*self.differences_between(typical, name)} & self._reported))
            for name, typical in outside_largest_group(reported_digests).items()
        }

    def _digests_of(self, member: NodeName) -> Digests:
        """Return a member's digests; empty if they are unknown."""
        if member == self._mesh.name:
            return self._own_digests
        report = self._reports.latest().get(member)
        return {} if report is None else report.complete

    def _note_changes(self, old: Digests, new: Digests) -> None:
        self._settles_at |= dict.fromkeys(
            _differing_tables(old, new), trio.current_time() + SETTLE_S
        )

    def _send(self, to: NodeName | None = None) -> None:
        pages = list(paginate(self._own_digests.items()))
        for number, rows in enumerate(pages, 1):
            page = TablesPage(number == 1, number == len(pages), rows)
            self._mesh.best_effort.post(TABLES, page, to=to)

    def _receive(self, sender: NodeName, page: TablesPage) -> None:
        """Add a page to the sender's next report, which replaces its last one when complete."""
        complete, arriving = self._reports.latest().get(sender) or _MemberTables({})
        # Forget the partial report for now, so that an invalid page discards it.
        self._reports.store(sender, _MemberTables(complete))
        if page.is_first:
            arriving = {}
        if arriving is None:
            return  # The first page of this report is missing.
        arriving.update(page.rows)
        has_oversized_row = any(
            len(name) + len(digest) > ROW_LENGTH_MAX for name, digest in page.rows
        )
        if has_oversized_row or len(arriving) > TABLES_MAX:
            raise ValueError("the digests of a configuration are too long or too many")
        if not page.is_last:
            self._reports.store(sender, _MemberTables(complete, arriving))
            return

        self._note_changes(complete or self._own_digests, arriving)
        # To save memory, members with equal digests share one dictionary.
        existing = (
            self._own_digests,
            *(report.complete for report in self._reports.latest().values()),
        )
        shared = next((digests for digests in existing if digests == arriving), arriving)
        self._reports.store(sender, _MemberTables(shared))


def outside_largest_group(values: Mapping[NodeName, Hashable]) -> dict[NodeName, NodeName]:
    """Map each member whose value is not the most common one to a member that has that value.

    Among equally large groups the first name decides, so that all nodes name the same members.
    """
    groups: dict[Hashable, list[NodeName]] = {}
    for name in sorted(values):
        groups.setdefault(values[name], []).append(name)
    largest_group = max(groups.values(), key=len, default=[])
    return {name: largest_group[0] for name in sorted(values) if name not in largest_group}


def _bounded(digests: Digests) -> Digests:
    """Return `digests`, or none of them if there are too many to compare."""
    return digests if len(digests) <= TABLES_MAX else {}


def _differing_tables(one: Digests, other: Digests) -> set[str]:
    """Return the tables whose digests differ, or that only one side has."""
    return set() if one is other else {name for name, _ in one.items() ^ other.items()}
