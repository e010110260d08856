"""Detects configuration drift: TOML tables that differ between members.

Suppose a pool was edited at one node of three. Members exchange a digest of each table (see
`meshlb.config.table_digests`), and after `SETTLE_S` report the node that differs from most.

Spec: protocol/spec/broadcast.md, B48.
"""

from collections.abc import Iterable, Mapping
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
"""The most tables of a configuration that is compared."""

ROW_LENGTH_MAX: Final = 128
"""The length of a table's name and its digest together."""

REDIS_PASSWORD: Final = "the Redis password"
"""The name under which a fingerprint of that password is compared like a table."""

Digests = Mapping[str, bytes]


class TablesPage(NamedTuple):
    """A part of the names and digests of a node's tables."""

    is_first: bool
    is_last: bool
    rows: tuple[tuple[str, bytes], ...]


TABLES: Final = Topic("configuration-tables", TablesPage, in_lockdown=True)


class _MemberTables(NamedTuple):
    """The last complete report of a member, and the pages of its next one."""

    complete: Digests
    arriving: dict[str, bytes] | None = None


class TableComparison:
    """The digests of all members, during one membership."""

    def __init__(self, mesh: Mesh, own: Digests) -> None:
        """Send `own` to each member that connects."""
        self._mesh = mesh
        self._own = _bounded(own)
        self._settles_at: dict[str, float] = {}
        self._reported: set[str] = set()
        self._reports = Reports[_MemberTables](
            mesh, TABLES, self._receive, Until.GONE, greet=self._send
        )

    def use(self, own: Digests) -> None:
        """Replace this node's digests, and tell the members if they have changed."""
        if (own := _bounded(own)) != self._own:
            self._note_changes(self._own, own)
            self._own = own
            self._send()

    def between(self, one: NodeName, other: NodeName) -> list[str]:
        """Return the tables in which two members differ now, as far as that is known."""
        ours = self._of(one)
        theirs = self._of(other)
        return sorted(_unequal(ours, theirs)) if ours and theirs else []

    def lasting(self, members: Iterable[NodeName]) -> dict[NodeName, tuple[NodeName, list[str]]]:
        """Map each member that differs from most to (a typical member, the differing tables).

        Among equally large groups the first name decides, so that all nodes name the same members.
        """
        known = {name: digests for name in sorted(members) if (digests := self._of(name))}
        first = next(iter(known.values()), {})
        now = trio.current_time()
        self._settles_at = {table: at for table, at in self._settles_at.items() if at > now}
        unequal = set[str]().union(*(_unequal(first, each) for each in known.values()))
        self._reported = unequal - (self._settles_at.keys() - self._reported)
        if not self._reported:
            return {}
        groups: dict[tuple[bytes | None, ...], list[NodeName]] = {}
        for name, digests in known.items():
            groups.setdefault(tuple(map(digests.get, self._reported)), []).append(name)
        usual = max(groups.values(), key=len)
        return {
            name: (usual[0], sorted(_unequal(known[usual[0]], digests) & self._reported))
            for name, digests in known.items()
            if name not in usual
        }

    def _of(self, member: NodeName) -> Digests:
        if member == self._mesh.name:
            return self._own
        report = self._reports.latest().get(member)
        return {} if report is None else report.complete

    def _note_changes(self, old: Digests, new: Digests) -> None:
        self._settles_at |= dict.fromkeys(_unequal(old, new), trio.current_time() + SETTLE_S)

    def _send(self, to: NodeName | None = None) -> None:
        pages = list(paginate(self._own.items()))
        for number, rows in enumerate(pages, 1):
            page = TablesPage(number == 1, number == len(pages), rows)
            self._mesh.best_effort.post(TABLES, page, to=to)

    def _receive(self, sender: NodeName, page: TablesPage) -> None:
        complete, arriving = self._reports.latest().get(sender) or _MemberTables({})
        self._reports.keep(sender, _MemberTables(complete))
        if (arriving := {} if page.is_first else arriving) is None:
            return
        arriving.update(page.rows)
        is_long = any(len(name) + len(digest) > ROW_LENGTH_MAX for name, digest in page.rows)
        if is_long or len(arriving) > TABLES_MAX:
            raise ValueError("the digests of a configuration are too long or too many")
        if not page.is_last:
            self._reports.keep(sender, _MemberTables(complete, arriving))
            return
        self._note_changes(complete or self._own, arriving)
        # Members that are alike share one copy.
        copies = self._own, *(each.complete for each in self._reports.latest().values())
        shared = next((each for each in copies if each == arriving), arriving)
        self._reports.keep(sender, _MemberTables(shared))


def _bounded(digests: Digests) -> Digests:
    return digests if len(digests) <= TABLES_MAX else {}


def _unequal(one: Digests, other: Digests) -> set[str]:
    return set() if one is other else {name for name, _ in one.items() ^ other.items()}
