"""The admin API's answers as people read them: tables, lines, durations and times.

Marks such as `#` and `?` before a column's name control its layout; see `cli.console.Column`.
"""

from collections.abc import Mapping, Sequence
from http import HTTPStatus

from rich.text import Text

from meshlb.cli.console import TextTable, show
from meshlb.cli.inspect import split_wording
from meshlb.cli.plain_text import duration, line, moment
from meshlb.text.terminal import legible
from meshlb.views import (
    BackendView,
    ClusterLoadView,
    CountedNodesView,
    HealedPartitionView,
    KeyView,
    MemberView,
    PinView,
    PoolView,
    RouteView,
    SessionsView,
    StatusView,
)

MOVES_SHOWN = 10
"""How many of the pins that one partition has moved are shown, unless `--all` is given."""

JUST_NOW_S = 1.5
"""A smaller age is shown as "now", since nodes compare their stick tables about once a second."""

NOT_FOUND = 404
"""The status of requests that match no route."""

STYLES = {
    "alive": "green",
    "sealing": "green",
    "up": "green",
    "quorate": "green",
    "suspect": "yellow",
    "draining": "yellow",
    "drained": "yellow",
    "unready": "yellow",
    "sick": "yellow",
    "minority": "yellow",
    "provisional": "yellow",
    "dead": "bold red",
    "missing": "bold red",
    "down": "bold red",
    "failing": "bold red",
    "left": "dim",
    "maintenance": "dim",
}


def facts(*groups: Mapping[str, str | Text | None]) -> None:
    """Print a name and its value on each line, and an empty line between groups.

    Values that are None or empty are skipped.
    """
    table = TextTable("", "~", has_header=False)
    for number, named in enumerate(each for each in groups if any(each.values())):
        if number:
            table.add_row("", "")
        for name, value in named.items():
            if value:
                table.add_row(Text(name, "dim"), value)
    show(table)


def backend_state(backend: BackendView) -> str:
    """Return the state of a backend; `failing` if it passes its checks but fails its clients."""
    return "failing" if backend.state == "up" and backend.failing else str(backend.state)


def member_state(member: MemberView) -> str:
    """Return the state of a member; `alive` only if it is neither drained, sick nor unready."""
    if member.state != "alive":
        return member.state
    return member.condition or ("sick" if member.duties_given_up else "alive")


def state(word: str) -> Text:
    """Return a state in its colour."""
    return Text(word, STYLES.get(word, ""))


def size(size_bytes: int) -> str:
    """Format a size in its largest unit, rounded down: `12 MiB`."""
    for unit, bits in (("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size_bytes >> bits:
            return f"{size_bytes >> bits} {unit}"
    return f"{size_bytes} B"


def ago_of(seconds: float) -> str:
    """Format how long ago something happened."""
    return "now" if seconds < JUST_NOW_S else f"{duration(seconds)} ago"


def times(count: int) -> str:
    """Format a count as "never", "once" or "3 times"."""
    return {0: "never", 1: "once"}.get(count, f"{count} times")


def members(listed: Sequence[MemberView]) -> None:
    """Print the members, with this node marked."""
    show(members_table(listed))
    for member in listed:
        if duties := ", ".join(member.duties_given_up):
            line(f"{member.name} has given up duties: {duties}; see `meshlb status`")


def members_table(listed: Sequence[MemberView]) -> TextTable:
    """Return a table with a row for each member; scripts rely on the order of its columns."""
    table = TextTable(
        "member",
        "state",
        "#for",
        "address",
        "~stick table",
        "!version",
        "?#incarnation",
        "?boot id",
        "!#req/s",
        "!#conns",
        "!#CPU",
        "",
    )
    for member in listed:
        name = Text(member.name, "bold" if member.is_self else "")
        if member.is_self:
            name.append(" (this node)", "dim")
        condition = state(member_state(member))
        table.add_row(
            name,
            Text(member.state, condition.style),
            duration(member.for_s),
            Text(member.address),
            _stick_table(member),
            Text(member.version or "unknown", "" if member.version else "dim"),
            str(member.incarnation),
            Text(member.boot_id, "dim"),
            *_member_load(member),
            "" if condition.plain == member.state else condition,
        )
    return table


def _member_load(member: MemberView) -> list[Text]:
    unknown = Text("" if member.witness or member.state in ("dead", "left") else "unknown", "dim")
    figures = (member.requests_per_s, ",.1f"), (member.connections, ","), (member.cpu_cores, ".0%")
    return [unknown if value is None else Text(format(value, form)) for value, form in figures]


def _stick_table(member: MemberView) -> Text:
    """Describe a member's stick table, by its own report and by the last comparison."""
    if member.state in ("dead", "left"):
        return Text("unknown", "dim")
    if member.witness:
        return Text("none (witness)")
    if not member.synced:
        return Text("behind", "yellow")
    sync = member.sync
    if sync is None:
        return Text("in sync")
    ago = f"as of {ago_of(sync.age_s)}"
    if not sync.differing_keys:
        return Text(f"in sync {ago}")
    return Text(f"{sync.differing_keys:,} keys differed {ago}", "yellow")


def table_of(status: StatusView) -> str:
    """Describe a node's own stick table, and its last comparison with a peer."""
    if not status.in_sync:
        return "behind"
    if not status.sync:
        return "in sync"
    alike = [(sync.age_s, peer) for peer, sync in status.sync.items()]
    differing = sum(sync.differing_keys for sync in status.sync.values())
    age_s, peer = min(alike)
    if differing == 0:
        return f"in sync, equal to that of {peer} as of {ago_of(age_s)}"
    return f"in sync; {differing:,} keys differed when last compared, see `meshlb members`"


def healed_partitions(listed: Sequence[HealedPartitionView], *, moves_max: int | None) -> None:
    """Print the healed partitions, latest first: who came back, and which pins moved."""
    for partition in reversed(listed):
        names = ", ".join(partition.members)
        state_now = "" if partition.over else ", still merging"
        count = partition.pins_moved
        line(f"{moment(partition.at)}  {names} came back{state_now}; {moved(count)}")
        shown = partition.moves[:moves_max]
        for move in shown:
            gone_to = move.moved_to or "unpinned"
            line(f"  {move.key}  pool {move.pool}  {move.moved_from} → {gone_to}")
        if more := count - len(shown):
            line(f"  and {more:,} more")


def moved(count: int) -> str:
    """Format a count as "no pin moved" or "3 pins moved"."""
    return f"{count:,} pin{'' if count == 1 else 's'} moved" if count else "no pin moved"


def pools(listed: Sequence[PoolView], nodes: CountedNodesView | None = None) -> None:
    """Print a table per pool, and which nodes were counted; nodes up to 0.2.0 send no `nodes`."""
    for pool in listed:
        show(pool_table(pool, nodes), *_stickiness(pool.sessions))
    show(*whose_figures(nodes))


def _stickiness(sessions: SessionsView | None) -> list[Text]:
    """Return a line on the sessions of a sticky pool, if it has been used lately."""
    if sessions is None:
        return []
    moved = sessions.moved
    total = sessions.known + sessions.new + sessions.keyless
    line = f"sessions moved: {sum(moved.values()):,}"
    if moved:
        line += f" ({', '.join(f'{why}: {count:,}' for why, count in moved.items())})"
    if total:
        share = 100 * sessions.known // total
        line = f"requests with a known session: {share} % of {total:,}; {line}"
    return [Text(line)] if total or moved else []


def whose_figures(nodes: CountedNodesView | None) -> list[Text]:
    """Return the lines that say which nodes a table of pools is about."""
    if nodes is None:
        text = "figures are of all live nodes, states as this node sees them; it is too old to say"
        return [Text(f"{text} which nodes are missing, or which connections are tunnels", "dim")]
    counted = nodes.counted
    lines = []
    if len(counted) > 1 or nodes.missing:
        whose = f"all {len(counted)} nodes" if not nodes.missing else ", ".join(counted)
        lines.append(Text(f"figures are of {whose}, states as {nodes.this} sees them", "dim"))
    for name, why in nodes.missing.items():
        lines.append(Text(f"+ {name} is not counted: {why}", "yellow"))
    if older := ", ".join(nodes.older):
        lines.append(Text(f"+ too old to say which connections are tunnels: {older}", "yellow"))
    return lines


def pool_table(pool: PoolView, nodes: CountedNodesView | None = None) -> TextTable:
    """Return a table with a row for each backend; a figure that lacks some nodes has a `+`."""
    more = "+" if nodes and nodes.missing else ""
    more_tunnels = "+" if nodes and nodes.older else more
    found = pool.discovery
    title = pool.name
    if found is not None:
        title += f", from {found.source}" + (f" ({found.reason})" if found.reason else "")
    names = ("backend", "state", "~address", "?#weight", "#connections", "?#tunnels", "#pins")
    lately = ("?#requests", "?#errors", "?#median", "?#95 %")
    table = TextTable(*names, *lately, "~", title=title)
    for backend in pool.backends:
        table.add_row(
            Text(backend.name),
            state(backend_state(backend)),
            Text(" ".join([backend.address, *map("({})".format, backend.endpoints)])),
            str(backend.weight),
            _connections(backend, pool.max_connections, more),
            "" if backend.lacks("cluster") else f"{backend.cluster.tunnels:,}{more_tunnels}",
            f"{backend.pins:,}",
            *_recent_requests(backend),
            Text(_why(backend), "dim"),
        )
    return table


def load_of(backend: BackendView) -> ClusterLoadView:
    """Return the load of all nodes on a backend, which nodes up to 0.2.0 report in two parts."""
    if not backend.lacks("cluster"):
        return backend.cluster
    return ClusterLoadView(
        connections=backend.connections + backend.connections_elsewhere,
        waiting=backend.waiting + backend.waiting_elsewhere,
    )


def _connections(backend: BackendView, most: int | None, more: str) -> str:
    """Format the requests in flight and the tunnels of all nodes, and the limit if there is one."""
    load = load_of(backend)
    text = f"{load.connections:,}{more}" + ("" if most is None else f" of {most:,}")
    return text + (f", {load.waiting:,}{more} waiting" if load.waiting else "")


def _recent_requests(backend: BackendView) -> tuple[str | Text, ...]:
    """Return the cells for the last minutes: requests, 5xx responses, and latencies."""
    if not backend.requests:
        return "", "", "", ""
    errors = f"{backend.errors:,}"
    return (
        f"{backend.requests:,}",
        Text(errors, "bold red") if backend.errors else errors,
        latency(backend.median_s),
        latency(backend.p95_s),
    )


def latency(seconds: float | None) -> str:
    """Format a response time; empty if there is none."""
    if seconds is None:
        return ""
    return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds * 1_000:.0f} ms"


def _why(backend: BackendView) -> str:
    """Explain a backend's state by its override, its last probe, and why it is in reserve."""
    reasons = [each for each in (backend.reason, backend.reserve) if each]
    if backend_state(backend) == "failing":
        reasons.insert(0, legible(backend.failing))
    if backend.warmth < 1:
        reasons.append(f"slow start: {100 * backend.warmth:.0f} % of its share")
    if (weight := backend.weight_override) is not None:
        origin = f"set by an operator at {weight.by}, {moment(weight.at)}"
        reasons.append(f"weight {origin} (configured: {backend.configured_weight})")
    override = backend.order
    if override is not None and override.state != "up":
        reasons.insert(0, f"set by an operator at {override.by}, {moment(override.at)}")
    return "; ".join(reasons)


def routes(listed: Sequence[RouteView]) -> None:
    """Print for each listener the route that a request takes there, and what the route does."""
    for route in listed:
        if route.protocol == "forward":
            line(f"listener {route.listener}, destination {route.route} → {route.status}")
            line(f"  {route.action}")
            continue
        by = f"route {route.route}" if route.route else "any host and path"
        split = route.split
        if route.is_refused:
            end = "refused, because of `from` or `not_from`"
        elif route.pool is not None:
            end = f"pool {route.pool}"
        elif split:
            end = f"the pool of its session; new sessions: {split_wording.summary(split)}"
        elif route.location:
            end = f"{route.status}, to {route.location}"
        elif route.needs_certificate:  # Nodes up to 0.3.0 do not report it.
            end = f"{route.status}, unless the client has a certificate"
        elif (route.status or 0) < HTTPStatus.BAD_REQUEST:
            end = str(route.status)
        elif route.route or route.status != NOT_FOUND:
            end = f"{route.status}, refused"
        else:
            by = "no route"
            end = str(route.status)
        if route.protocol != "http":  # Nodes up to 0.3.2 explain only HTTP.
            by = f"server name {route.route}" if route.route else route.protocol.upper()
            line(f"listener {route.listener}, {by} → {end}")
            for each in () if route.is_refused else (*route.filters, route.action):
                line(f"  {each}")
            continue
        line(f"listener {route.listener}, {by} → {end}")
        if route.action:
            for each in (*route.filters, route.action, _carrier(route)):
                line(f"  {each}")
        elif (route.pool or split) and not route.lacks("compiled"):  # Up to 0.3.2: only pools.
            line(f"  {_carrier(route)}")
        for passed in route.passed:  # Nodes up to 0.2.0.dev0 do not report it.
            name = passed.route or "for any host and path"
            line(f"  skipped route {name}, because of its {passed.why}")
    if not listed:
        line("the node has no listener for this URL")


def _carrier(route: RouteView) -> str:
    """Say whether a request uses the fast path, and if not, why."""
    reason = route.python_reason
    if route.compiled:
        return "uses the fast path, unless there is such a file" if reason else "uses the fast path"
    if route.obstacle:
        return f"runs in Python, at several times the CPU, because of `{route.obstacle}`"
    if (route.pool or "").startswith("@"):
        return "runs in Python, because the node responds itself"
    if reason and reason != "not_compiled":
        return f"runs in Python; meshlb_python_requests_total counts it as `{reason}`"
    return "runs in Python, because the node has no fast path; see `meshlb doctor`"


def pins(listed: Sequence[PinView]) -> None:
    """Print a table with a row for each pin."""
    table = TextTable(
        "key (hashed)",
        "pool",
        "backend",
        "?by",
        "?rank",
        "?pinned by",
        "?#moves",
        "?#expires in",
    )
    for pin in listed:
        table.add_row(
            Text(pin.key),
            Text(pin.pool),
            Text(pin.backend),
            pin.rule or pin.by,
            state(pin.rank),
            Text(pin.made_by),
            str(pin.epoch),
            duration(pin.expires_in_s),
        )
    show(table)


def keys(listed: Sequence[KeyView]) -> None:
    """Print a table with a row for each secret and a column for each member."""
    members = list(dict.fromkeys(name for key in listed for name in key.members))
    table = TextTable("key", *members)
    for key in listed:
        uses = [state(key.members.get(name, "unknown")) for name in members]
        table.add_row(Text(key.id, "bold" if key.sealing else ""), *uses)
    show(table)
