"""Prints the admin API's responses for people, as tables and lines.

The heading of a column may begin with marks that control its layout (see `cli.console.Column`): `#`
aligns numbers to the right, `~` lets cells wrap, and a narrow terminal drops `?` columns first and
`!` columns next. A pin's rank says who has agreed on it: the majority ("quorate"), a minority, or
no other node yet ("provisional").
"""

from collections.abc import Mapping, Sequence
from http import HTTPStatus

from rich.text import Text

from meshlb.cli.console import TextTable, show
from meshlb.cli.inspect import split_wording
from meshlb.cli.plain_text import format_duration, format_time, print_line
from meshlb.text.terminal import legible
from meshlb.views import (
    BackendView,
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

STATE_STYLES = {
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
"""The colour of each state of a member, a backend or a secret, and of each rank of a pin."""


def named_rows(*groups: Mapping[str, str | Text | None]) -> None:
    """Print a name and its value on each line, and an empty line between groups.

    Values that are None or empty are skipped.
    """
    table = TextTable("", "~", has_header=False)
    non_empty_groups = (group for group in groups if any(group.values()))
    for index, rows in enumerate(non_empty_groups):
        if index > 0:
            table.add_row("", "")
        for name, value in rows.items():
            if value:
                table.add_row(Text(name, "dim"), value)
    show(table)


def backend_state(backend: BackendView) -> str:
    """Return the state of a backend; `failing` if it passes its checks but fails its clients."""
    return "failing" if backend.state == "up" and backend.failing else str(backend.state)


def member_state(member: MemberView) -> str:
    """Return the state of a member; `alive` only if it is neither drained, sick nor unready.

    A sick member is degraded, and has left some of its duties to others.
    """
    if member.state != "alive":
        return member.state
    return member.condition or ("sick" if member.duties_given_up else "alive")


def styled_state(word: str) -> Text:
    """Return a state in its colour."""
    return Text(word, STATE_STYLES.get(word, ""))


def format_size(size_bytes: int) -> str:
    """Format a size in its largest unit, rounded down: `12 MiB`."""
    for unit, bits in (("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size_bytes >> bits:
            return f"{size_bytes >> bits} {unit}"
    return f"{size_bytes} B"


def format_ago(seconds: float) -> str:
    """Format how long ago something happened."""
    return "now" if seconds < JUST_NOW_S else f"{format_duration(seconds)} ago"


def format_times(count: int) -> str:
    """Format a count as "never", "once" or "3 times"."""
    return {0: "never", 1: "once"}.get(count, f"{count} times")


def members(member_views: Sequence[MemberView]) -> None:
    """Print the members, with this node marked."""
    show(members_table(member_views))
    for member in member_views:
        if duties := ", ".join(member.duties_given_up):
            print_line(f"{member.name} has given up duties: {duties}; see `meshlb status`")


def members_table(member_views: Sequence[MemberView]) -> TextTable:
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
    for member in member_views:
        name = Text(member.name, "bold" if member.is_self else "")
        if member.is_self:
            name.append(" (this node)", "dim")
        detailed_state = styled_state(member_state(member))
        table.add_row(
            name,
            Text(member.state, detailed_state.style),
            format_duration(member.for_s),
            Text(member.address),
            _stick_table_cell(member),
            Text(member.version or "unknown", "" if member.version else "dim"),
            # A member raises its incarnation to refute a suspicion that it is dead.
            str(member.incarnation),
            Text(member.boot_id, "dim"),
            *_member_load_cells(member),
            # The unnamed last column has "drained", "sick" or "unready", if that applies.
            "" if detailed_state.plain == member.state else detailed_state,
        )
    return table


def _member_load_cells(member: MemberView) -> list[Text]:
    """Return the cells for a member's requests per second, connections and CPU."""
    # A witness only votes, and serves no clients.
    has_no_load = member.witness or member.state in ("dead", "left")
    unknown = Text("" if has_no_load else "unknown", "dim")
    figures = (member.requests_per_s, ",.1f"), (member.connections, ","), (member.cpu_cores, ".0%")
    return [unknown if value is None else Text(format(value, spec)) for value, spec in figures]


def _stick_table_cell(member: MemberView) -> Text:
    """Describe a member's stick table, by its own report and its last comparison with ours."""
    if member.state in ("dead", "left"):
        return Text("unknown", "dim")
    if member.witness:
        return Text("none (witness)")
    if not member.synced:
        return Text("behind", "yellow")
    comparison = member.sync
    if comparison is None:  # The member is this node, or has not been compared with it yet.
        return Text("in sync")
    ago = f"as of {format_ago(comparison.age_s)}"
    if not comparison.differing_keys:
        return Text(f"in sync {ago}")
    return Text(f"{comparison.differing_keys:,} keys differed {ago}", "yellow")


def describe_stick_table(status: StatusView) -> str:
    """Describe a node's own stick table, and its last comparison with a peer."""
    if not status.in_sync:
        return "behind"
    if not status.sync:  # There has been no comparison with a peer.
        return "in sync"
    comparison_ages = [(sync.age_s, peer) for peer, sync in status.sync.items()]
    differing_keys = sum(sync.differing_keys for sync in status.sync.values())
    age_s, peer = min(comparison_ages)
    if differing_keys == 0:
        return f"in sync, equal to that of {peer} as of {format_ago(age_s)}"
    return f"in sync; {differing_keys:,} keys differed when last compared, see `meshlb members`"


def healed_partitions(partitions: Sequence[HealedPartitionView], *, moves_max: int | None) -> None:
    """Print the healed partitions, latest first: who came back, and which pins moved.

    At most `moves_max` moves are listed for each partition; None means all that were recorded.
    """
    for partition in reversed(partitions):
        names = ", ".join(partition.members)
        merging_note = "" if partition.over else ", still merging"
        count = partition.pins_moved
        print_line(
            f"{format_time(partition.at)}  {names} came back{merging_note};"
            f" {format_pins_moved(count)}"
        )
        shown_moves = partition.moves[:moves_max]
        for move in shown_moves:
            destination = move.moved_to or "unpinned"
            print_line(f"  {move.key}  pool {move.pool}  {move.moved_from} → {destination}")
        if hidden_count := count - len(shown_moves):
            print_line(f"  and {hidden_count:,} more")


def format_pins_moved(count: int) -> str:
    """Format a count as "no pin moved" or "3 pins moved"."""
    return f"{count:,} pin{'' if count == 1 else 's'} moved" if count else "no pin moved"


def pools(pool_views: Sequence[PoolView], nodes: CountedNodesView) -> None:
    """Print a table for each pool, and which nodes are counted in its figures."""
    parts: list[TextTable | Text] = []
    for pool in pool_views:
        parts += pool_table(pool, nodes), *_stickiness_lines(pool.sessions)
    show(*parts, *coverage_notes(nodes))


def _stickiness_lines(sessions: SessionsView | None) -> list[Text]:
    """Return a line on the sessions of a sticky pool, if it has been used lately."""
    if sessions is None:
        return []
    moves_by_reason = sessions.moved
    # A request is keyless if it has no session key, such as a cookie.
    total = sessions.known + sessions.new + sessions.keyless
    text = f"sessions moved: {sum(moves_by_reason.values()):,}"
    if moves_by_reason:
        reasons = ", ".join(f"{reason}: {count:,}" for reason, count in moves_by_reason.items())
        text += f" ({reasons})"
    if total:
        percent_known = 100 * sessions.known // total
        text = f"requests with a known session: {percent_known} % of {total:,}; {text}"
    return [Text(text)] if total or moves_by_reason else []


def coverage_notes(nodes: CountedNodesView) -> list[Text]:
    """Return the lines that say which nodes' load is in the figures of the pool tables."""
    counted = nodes.counted
    lines = []
    if len(counted) > 1 or nodes.missing:
        counted_text = f"all {len(counted)} nodes" if not nodes.missing else ", ".join(counted)
        lines.append(
            Text(f"figures are of {counted_text}, states as {nodes.this} sees them", "dim")
        )
    for name, reason in nodes.missing.items():
        lines.append(Text(f"+ {name} is not counted: {reason}", "yellow"))
    return lines


def pool_table(pool: PoolView, nodes: CountedNodesView | None = None) -> TextTable:
    """Return a table with a row for each backend; a figure that lacks some nodes has a `+`."""
    lower_bound_mark = "+" if nodes and nodes.missing else ""
    discovery = pool.discovery
    title = pool.name
    if discovery is not None:
        title += f", from {discovery.source}"
        if discovery.reason:
            title += f" ({discovery.reason})"

    columns = ("backend", "state", "~address", "?#weight", "#connections", "?#tunnels", "#pins")
    recent_columns = ("?#requests", "?#errors", "?#median", "?#95 %")
    table = TextTable(*columns, *recent_columns, "~", title=title)
    for backend in pool.backends:
        table.add_row(
            Text(backend.name),
            styled_state(backend_state(backend)),
            Text(" ".join([backend.address, *map("({})".format, backend.endpoints)])),
            str(backend.weight),
            _connections_cell(backend, pool.max_connections, lower_bound_mark),
            f"{backend.cluster.tunnels:,}{lower_bound_mark}",
            f"{backend.pins:,}",
            *_recent_request_cells(backend),
            Text(_state_reasons(backend), "dim"),
        )
    return table


def _connections_cell(backend: BackendView, limit: int | None, lower_bound_mark: str) -> str:
    """Format the connections (requests in flight and tunnels) of all nodes to a backend.

    `limit` is the pool's `max_connections`, if any. `lower_bound_mark` is "+" if some nodes are not
    counted, and otherwise empty.
    """
    load = backend.cluster
    text = f"{load.connections:,}{lower_bound_mark}" + ("" if limit is None else f" of {limit:,}")
    return text + (f", {load.waiting:,}{lower_bound_mark} waiting" if load.waiting else "")


def _recent_request_cells(backend: BackendView) -> tuple[str | Text, ...]:
    """Return the cells for the last minutes: requests, 5xx responses, and latencies."""
    if not backend.requests:
        return "", "", "", ""
    errors = f"{backend.errors:,}"
    return (
        f"{backend.requests:,}",
        Text(errors, "bold red") if backend.errors else errors,
        format_latency(backend.median_s),
        format_latency(backend.p95_s),
    )


def format_latency(seconds: float | None) -> str:
    """Format a response time; empty if there is none."""
    if seconds is None:
        return ""
    return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds * 1_000:.0f} ms"


def _state_reasons(backend: BackendView) -> str:
    """Return the reasons for a backend's state, such as an override or its last health check."""
    # `reserve` says why new sessions avoid a backend although it is up: it is a backup, or is in
    # another zone.
    reasons = [reason for reason in (backend.reason, backend.reserve) if reason]
    if backend_state(backend) == "failing":
        reasons.insert(0, legible(backend.failing))
    if backend.warmth < 1:
        reasons.append(f"slow start: {100 * backend.warmth:.0f} % of its share")

    if (weight_override := backend.weight_override) is not None:
        origin = f"set by an operator at {weight_override.by}, {format_time(weight_override.at)}"
        reasons.append(f"weight {origin} (configured: {backend.configured_weight})")
    # `order` is the state that an operator has set, as by `meshlb drain`.
    state_override = backend.order
    if state_override is not None and state_override.state != "up":
        reasons.insert(
            0, f"set by an operator at {state_override.by}, {format_time(state_override.at)}"
        )
    return "; ".join(reasons)


def routes(route_views: Sequence[RouteView]) -> None:
    """Print for each listener the route that a request takes there, and what the route does."""
    for route in route_views:
        if route.protocol == "forward":  # At a forward proxy, `route.route` is the destination.
            print_line(f"listener {route.listener}, destination {route.route} → {route.status}")
            print_line(f"  {route.action}")
            continue

        matched = f"route {route.route}" if route.route else "any host and path"
        split = route.split
        if route.is_refused:
            outcome = "refused, because of `from`, `not_from` or `meshlb block`"
        elif route.pool is not None:
            outcome = f"pool {route.pool}"
        elif split:
            outcome = f"the pool of its session; new sessions: {split_wording.summary(split)}"
        elif route.location:
            outcome = f"{route.status}, to {route.location}"
        elif route.needs_certificate:
            outcome = f"{route.status}, unless the client has a certificate"
        elif (route.status or 0) < HTTPStatus.BAD_REQUEST:  # The node responds itself.
            outcome = str(route.status)
        elif route.route or route.status != NOT_FOUND:
            outcome = f"{route.status}, refused"
        else:
            matched = "no route"
            outcome = str(route.status)

        if route.protocol != "http":  # TCP or UDP.
            matched = f"server name {route.route}" if route.route else route.protocol.upper()
            print_line(f"listener {route.listener}, {matched} → {outcome}")
            if not route.is_refused:
                for step in (*route.filters, route.action):
                    print_line(f"  {step}")
            continue

        print_line(f"listener {route.listener}, {matched} → {outcome}")
        if route.action:
            for step in (*route.filters, route.action, _fast_path_note(route)):
                print_line(f"  {step}")
        for skipped in route.passed:
            name = skipped.route or "for any host and path"
            print_line(f"  skipped route {name}, because of its {skipped.why}")
    if not route_views:
        print_line("the node has no listener for this URL")


def _fast_path_note(route: RouteView) -> str:
    """Say whether a request uses the fast path in C, and if it does not, why."""
    reason = route.python_reason
    if route.compiled:
        # With a reason, the route tries static files first, and Python serves those that exist.
        return "uses the fast path, unless there is such a file" if reason else "uses the fast path"
    if route.obstacle:
        return f"runs in Python, at several times the CPU, because of `{route.obstacle}`"
    if (route.pool or "").startswith("@"):  # A built-in pool, such as `@files`.
        return "runs in Python, because the node responds itself"
    if reason and reason != "not_compiled":
        return f"runs in Python; meshlb_python_requests_total counts it as `{reason}`"
    return "runs in Python, because the node has no fast path; see `meshlb doctor`"


def pins(pin_views: Sequence[PinView]) -> None:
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
    for pin in pin_views:
        table.add_row(
            Text(pin.key),
            Text(pin.pool),
            Text(pin.backend),
            pin.rule or pin.by,
            styled_state(pin.rank),
            Text(pin.made_by),
            str(pin.epoch),  # The epoch counts how often the pin has moved.
            format_duration(pin.expires_in_s),
        )
    show(table)


def keys(key_views: Sequence[KeyView]) -> None:
    """Print a table with a row for each of the cluster's secrets and a column for each member.

    The secret with which this node encrypts ("seals") is bold.
    """
    member_names = list(dict.fromkeys(name for key in key_views for name in key.members))
    table = TextTable("key", *member_names)
    for key in key_views:
        state_cells = [styled_state(key.members.get(name, "unknown")) for name in member_names]
        table.add_row(Text(key.id, "bold" if key.sealing else ""), *state_cells)
    show(table)
