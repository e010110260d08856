"""`meshlb top`: the health, traffic, members, backends and events of a node, live in the terminal.

The layout fits 80 x 24, and uses more room if there is any.
"""

import contextlib
import os
import sys
import termios
import threading
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import click
from rich.console import Console, ConsoleOptions, RenderResult
from rich.live import Live
from rich.text import Text

from meshlb.cli import plain_text
from meshlb.cli.client import AdminClient, show_json
from meshlb.cli.console import console
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.inspect import health, show
from meshlb.cli.options import SecondsRange, admin_options
from meshlb.cli.queries import ask_member_details, ask_status
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.text.terminal import legible
from meshlb.views import BackendView, CountedNodesView, PoolView, TrafficView

FRAMES_PER_SECOND: Final = 4
POOLS_MAX: Final = 1_000
"""The highest `limit` that the admin API accepts."""

EVENTS_SHOWN: Final = 3
BARS: Final = "▁▂▃▄▅▆▇█"
CAPTION_WIDTH: Final = 24
URGENCY: Final = {"down": 0, "failing": 0, "draining": 1, "maintenance": 1}
HEADINGS: Final = (
    *("backend", "state", "for", "weight", "conns", "pins", "requests", "errors", "95 %"),
)


@click.command()
@admin_options
@click.option(
    "--interval",
    default=1.0,
    show_default=True,
    type=SecondsRange(0.1, 60.0),
    help="The seconds between two updates.",
)
def top(client: AdminClient, as_json: bool, interval: float) -> None:
    """Show a live view of the node, until `q` or Ctrl-C.

    If the output is not a terminal, prints it once, with all backends.
    """
    if as_json:
        parts = ("status", "members", "pools", "traffic")
        show_json({part: client.ask(f"/v1/{part}") for part in parts})
        return
    screen = console()
    if not screen.is_terminal:
        screen.print(Picture(client, height=None))
        return
    first = Picture(client, height=screen.height)

    def follow(live: Live) -> None:
        picture = first
        while True:
            time.sleep(interval)
            try:
                picture = Picture(client, height=screen.height)
            except NodeRefusedError as error:
                picture.failure = f"{error.format_message()}; retrying"
            live.update(picture)

    with (
        _single_keys(),
        Live(first, console=screen, screen=True, refresh_per_second=FRAMES_PER_SECOND) as live,
    ):
        # In a thread, so that `q` also works while a frozen node keeps a request waiting.
        follower = threading.Thread(target=follow, args=(live,), daemon=True)
        follower.start()
        if not sys.stdin.isatty():
            follower.join()
        while os.read(sys.stdin.fileno(), 1) not in (b"q", b"Q", b""):
            pass


@contextlib.contextmanager
def _single_keys() -> Iterator[None]:
    """Make the terminal pass on each key at once, without echo."""
    if not sys.stdin.isatty():
        yield
        return
    before = termios.tcgetattr(sys.stdin)
    try:
        tty.setcbreak(sys.stdin)
        yield
    finally:
        with contextlib.suppress(termios.error):  # The terminal is gone.
            termios.tcsetattr(sys.stdin, termios.TCSAFLUSH, before)


class Picture:
    """One screen, whose lines are cut to the terminal's width.

    Attributes:
        failure: why the picture is outdated; empty if it is not.
    """

    def __init__(self, client: AdminClient, *, height: int | None) -> None:
        """Ask the node for as much as `height` lines can show; None: for everything."""
        self.failure = ""
        self._height = height
        self._status = ask_status(client)
        self._findings = health.findings(client, self._status)
        self._members = ask_member_details(client)
        self._traffic = decode_each(TrafficView, client.ask("/v1/traffic")["traffic"])
        limit = {} if height is None else {"limit": str(min(height, POOLS_MAX))}
        answer = client.ask("/v1/pools", **limit)
        self._pools = decode_each(PoolView, answer["pools"])
        self._missing = decode(CountedNodesView, answer.get("nodes", {})).missing
        self._events = health.recent_events(client, limit=EVENTS_SHOWN) or []

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Yield the lines; the backends get the room that the other parts leave."""
        width = options.max_width
        above = [*self._head(), *self._charts(width), Text(), self._membership()]
        above += [Text(), self._scope()]
        below = [Text(), *map(health.event_line, self._events)] if self._events else []
        room = None if self._height is None else self._height - len(above) - len(below)
        if room is not None and room < 2 + EVENTS_SHOWN:
            room = room + len(below)
            below = []
        for line in (*above, *self._backends(width, room), *below):
            if self._height is not None:
                line.truncate(width, overflow="ellipsis")
            yield line

    def _head(self) -> Iterator[Text]:
        status = self._status
        verdict = health.verdict(self._findings, health.muted(status))
        yield Text(self.failure, "bold red") if self.failure else verdict
        for worst in self._findings[:1]:
            why = filter(None, worst.causes[:1] or [worst.detail])
            yield Text(legible(" · ".join([*health.circumstances(worst.incident, status), *why])))
        facts = [
            f"cluster {status.cluster}" if status.cluster else "standalone",
            f"{status.pins:,} pins" + ("" if status.in_sync else ", behind"),
            f"up {plain_text.duration(status.uptime_s)}",
            "q quits",
        ]
        yield Text.assemble((status.node, "bold"), (f" · {' · '.join(facts)}", "dim"))
        if not self._findings:
            yield Text()  # The parts below keep their places when a finding appears.

    def _charts(self, width: int) -> Iterator[Text]:
        points = self._traffic[-max(1, width - CAPTION_WIDTH - 1) :]
        yield Text("traffic of this node, a bar for every 10 s", "dim")
        charts: list[tuple[str, list[float | None], Callable[[float], str], str]] = [
            ("requests/s", [each.requests_per_s for each in points], "{:,.1f}".format, "cyan"),
            ("errors/s", [each.errors_per_s for each in points], "{:,.1f}".format, "red"),
            ("95 % below", [each.p95_s for each in points], show.latency, "blue"),
        ]
        for name, values, unit, colour in charts:
            latest = unit(values[-1]) if values and values[-1] is not None else "-"
            caption = f"{name}{latest:>{CAPTION_WIDTH - len(name)}} "
            yield Text.assemble(caption, (_bars(values), colour if any(values) else "dim"))

    def _membership(self) -> Text:
        """Return the members by state on one line, those that are alive last."""
        names: dict[str, list[str]] = {}
        for member in sorted(self._members, key=lambda each: show.member_state(each) == "alive"):
            names.setdefault(show.member_state(member), []).append(member.name)
        parts = (show.state(state) + f": {', '.join(each)}" for state, each in names.items())
        return Text.assemble(("members  ", "bold"), Text(" · ").join(parts))

    def _scope(self) -> Text:
        missing = ", ".join(self._missing)
        whose = f"all nodes but {missing}" if missing else "all nodes"
        return Text(f"states of this node, figures of {whose}", "dim")

    def _backends(self, width: int, room: int | None) -> list[Text]:
        """Return at most `room` lines: the headings, and the backends that are not up first."""
        listed = [(pool, each) for pool in self._pools for each in pool.backends]
        listed.sort(key=lambda both: URGENCY.get(show.backend_state(both[1]), len(URGENCY)))
        total = sum(self._status.backends.values()) or len(listed)
        if room is not None and total > room - 1:
            del listed[max(0, room - 2) :]
        is_minimum = bool(self._missing)
        rows = [[Text(heading, "bold") for heading in HEADINGS]]
        rows += [_cells(pool, backend, is_minimum=is_minimum) for pool, backend in listed]
        lines = _aligned(rows, width)
        if total > len(listed):
            lines.append(Text(f"and {total - len(listed):,} more; see `meshlb pools`", "dim"))
        return lines


def _cells(pool: PoolView, backend: BackendView, *, is_minimum: bool) -> list[Text]:
    """Return a backend's cells for `HEADINGS`; nodes up to 0.2.0 lack `for_s`."""
    has_time = show.backend_state(backend) != "failing" and not backend.lacks("for_s")
    return [
        Text(f"{pool.name}/{backend.name}"),
        show.state(show.backend_state(backend)),
        Text(" ".join(plain_text.duration(backend.for_s).split()[:2]) if has_time else ""),
        Text(str(backend.weight)),
        Text(f"{show.load_of(backend).connections:,}{'+' * is_minimum}"),
        Text(f"{backend.pins:,}"),
        Text(f"{backend.requests:,}"),
        Text(f"{backend.errors:,}", "bold red" if backend.errors else ""),
        Text(show.latency(backend.p95_s)),
    ]


def _aligned(rows: Sequence[Sequence[Text]], width: int) -> list[Text]:
    """Return a line for each row; if they are too wide, the names in front are shortened."""
    widths = [max(cell.cell_len for cell in column) for column in zip(*rows, strict=True)]
    others = sum(each + 2 for each in widths[1:])
    widths[0] = max(len(HEADINGS[0]), min(widths[0], width - others))
    for name, state, *numbers in rows:
        if name.cell_len > widths[0]:  # The end is what tells the backends of a pool apart.
            name.plain = "…" + name.plain[1 - widths[0] :]
        name.align("left", widths[0])
        state.align("left", widths[1])
        for cell, cell_width in zip(numbers, widths[2:], strict=True):
            cell.align("right", cell_width)
    return [Text("  ").join(row) for row in rows]


def _bars(values: Sequence[float | None]) -> str:
    """Return a bar for each value, by its share of the highest; a gap for None."""
    highest = max((value or 0 for value in values), default=0) or 1
    return "".join(
        " " if value is None else BARS[round((len(BARS) - 1) * value / highest)] for value in values
    )
