"""The terminal view of the demo: nodes, backends, clients, events, and suggestions.

It draws the demo's processes (`stage`), what the nodes report (`watch`), the clients' results
(`score`) and the event log (`story`), and writes the summary at the end.
"""

from collections.abc import Callable, Sequence
from typing import Final

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from meshlb.demo.mesh_watch import MeshWatch
from meshlb.demo.own_command import own_command
from meshlb.demo.stage import DemoCluster
from meshlb.demo.story import DemoEvent, EventLog, Score
from meshlb.records import dataclass

BAR_CELLS: Final = 24
EVENTS_SHOWN_MIN: Final = 1
"""The number of events that are shown even if the terminal is too small."""

COLOURS: Final = {
    "alive": "green",
    "up": "green",
    "ready": "green",
    "suspect": "yellow",
    "draining": "yellow",
    "starting": "yellow",
    "dead": "bold red",
    "down": "bold red",
    "gone": "bold red",
}
TONES: Final = {"good": "green", "bad": "bold red", "quiet": "dim", "plain": ""}


@dataclass(frozen=True, slots=True)
class DemoScreen:
    """The whole screen, rendered from the objects that it refers to whenever it is drawn."""

    stage: DemoCluster
    watch: MeshWatch
    score: Score
    story: EventLog
    title: Callable[[], str]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Yield everything, with as many events as fit the height."""
        above: list[RenderableType] = [
            Text(self.title(), style="bold"),
            Text(),
            self._nodes(),
            Text(),
            self._backends(),
            Text(),
            self._clients(),
            Text(),
        ]
        below = Panel(
            suggestions(self.stage), title="try this", title_align="left", border_style="dim"
        )
        used_lines = sum(len(console.render_lines(part, options)) for part in (*above, below)) + 2
        event_count = max(EVENTS_SHOWN_MIN, options.max_height - used_lines)
        events = [format_event(event) for event in list(self.story.events)[-event_count:]]
        yield Group(*above, *events, Text(), below)

    def _nodes(self) -> Table:
        table = _grid("node", "pid", "state", "open in a browser", "#pins", "#tunnels", "sees")
        for node in self.stage.nodes:
            snapshot = self.watch.snapshots[node.name]
            if snapshot.is_ready:
                state = "ready"
            elif node.child.is_running:
                state = "starting"
            else:
                state = "gone"
            members = Text(" ").join(
                Text(name, style=COLOURS.get(member_state, "dim"))
                for name, member_state in snapshot.members.items()
            )
            connections = sum(backend["connections"] for backend in snapshot.backends.values())
            table.add_row(
                node.name,
                str(node.child.pid),
                Text(state, style=COLOURS[state]),
                f"http://{node.http}/",
                str(snapshot.status.get("pins", "")),
                str(connections) if snapshot.has_responded else "",
                members,
            )
        return table

    def _backends(self) -> Table:
        table = _grid("backend", "pid", "state", "#connections", "#pins", "")
        reports = self.watch.backends
        most_pins = max([1, *(backend["pins"] for backend in reports.values())])
        for backend in self.stage.backends:
            report = reports.get(backend.name, {})
            state = str(report.get("state", "starting"))
            pins = int(report.get("pins", 0))
            table.add_row(
                backend.name,
                str(backend.child.pid),
                Text(state, style=COLOURS.get(state, "dim")),
                str(report.get("connections", "")),
                str(pins),
                Text("█" * round(BAR_CELLS * pins / most_pins), style="cyan"),
            )
        return table

    def _clients(self) -> Text:
        score = self.score
        text = Text(
            f"{score.connected} clients, {score.messages:,} messages, "
            f"{score.reconnections} returns: "
        )
        text.append(f"{score.kept_backend} to their backend", style="green")
        text.append(f", {score.moved} moved, ")
        if score.moved:
            text.append(f"{score.moved_with_session} of them still signed in, ", style="green")
        style = "bold red" if score.losses else "green"
        text.append(f"{len(score.losses)} lost", style=style)
        return text


def suggestions(stage: DemoCluster) -> Text:
    """Return suggestions, with the current pids and addresses."""
    node, backend = stage.nodes[-1], stage.backends[0]
    text = Text()
    for label, instruction in (
        (
            "shop in a browser",
            f"http://{stage.nodes[0].http}/   # with HTTP/2: https://{stage.nodes[0].https}/",
        ),
        (
            "kill a node",
            f"kill -9 {node.child.pid}   # {node.name}: its clients come back elsewhere",
        ),
        (
            "kill a backend",
            f"kill -9 {backend.child.pid}   # {backend.name}: its clients move, still signed in",
        ),
        (
            "drain a backend",
            f"{own_command()} drain --admin http://{node.admin} {stage.backends[-1].name}",
        ),
        ("see the dashboard", f"http://{stage.nodes[0].admin}/"),
    ):
        text.append(f"{label:<19}", style="dim")
        text.append(instruction + "\n")
    text.right_crop(1)
    return text


def format_event(event: DemoEvent) -> Text:
    """Return an event as one line."""
    text = Text(f"{event.at_s:7.1f}s  ", style="dim", no_wrap=True, overflow="ellipsis")
    text.append(event.text, style=TONES[event.tone])
    return text


def _grid(*columns: str) -> Table:
    """Return an empty table without borders. A leading `#` marks a right-aligned number column."""
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="dim")
    for column in columns:
        is_number = column.startswith("#")
        justify = "right" if is_number else "left"
        table.add_column(column.lstrip("#"), justify=justify)  # type: ignore[arg-type]  # a Literal
    return table


def summary(score: Score, *, title: str, conflicts: int | None) -> Sequence[str]:
    """Return the results of the clients, in lines for the end of the demo.

    `conflicts` is the number of session keys that were confirmed for two backends; None if unknown.
    """
    conflict_count = "unknown" if conflicts is None else str(conflicts)
    return (
        title,
        f"  messages              {score.messages:,}, and {score.cross_checks:,} requests through"
        " other nodes",
        f"  connections lost      {score.dropped}",
        f"  returns               {score.reconnections}, {score.through_another_node} through"
        " another node",
        f"  kept their backend    {score.kept_backend}",
        f"  moved with cause      {score.moved}, {score.moved_with_session} still signed in",
        f"  lost without cause    {len(score.losses)}",
        f"  longest absence       {score.longest_absence_s:.1f} s",
        f"  conflicting pins      {conflict_count}",
        *(f"    {loss}" for loss in score.losses),
    )
