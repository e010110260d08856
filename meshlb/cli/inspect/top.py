"""`meshlb top`: the health, traffic, members, backends and events of a node, live in the terminal.

The layout fits 80 x 24, and uses more space if there is any.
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

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient
from meshlb.cli.console import console
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.inspect import health, show
from meshlb.cli.options import SecondsRange, admin_options
from meshlb.cli.queries import fetch_grouped_status, fetch_member_details
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.text.terminal import legible
from meshlb.views import BackendView, CountedNodesView, PoolView, TrafficView

FRAMES_PER_SECOND: Final = 4
POOLS_MAX: Final = 1_000
"""The highest `limit` that the admin API accepts."""

EVENTS_SHOWN: Final = 3
BARS: Final = "▁▂▃▄▅▆▇█"
CAPTION_WIDTH: Final = 24
"""The width of the name and the latest value in front of each chart."""
STATE_SORT_ORDER: Final = {"down": 0, "failing": 0, "draining": 1, "maintenance": 1}
"""The sort order of backends by state; all other states come last."""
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
        json_result.add_fields({part: client.get(f"/v1/{part}") for part in parts})
        return

    terminal = console()
    if not terminal.is_terminal:
        terminal.print(TopScreen(client, height=None))
        return

    first_screen = TopScreen(client, height=terminal.height)

    def refresh_forever(live: Live) -> None:
        current_screen = first_screen
        while True:
            time.sleep(interval)
            try:
                current_screen = TopScreen(client, height=terminal.height)
            except NodeRefusedError as error:
                # Keep the previous screen, with the error in its first line.
                current_screen.failure = f"{error.format_message()}; retrying"
            live.update(current_screen)

    with (
        _cbreak_mode(),
        Live(
            first_screen, console=terminal, screen=True, refresh_per_second=FRAMES_PER_SECOND
        ) as live,
    ):
        # Refresh in a thread, so that `q` also works while a frozen node keeps a request waiting.
        refresh_thread = threading.Thread(target=refresh_forever, args=(live,), daemon=True)
        refresh_thread.start()
        if not sys.stdin.isatty():
            refresh_thread.join()  # No key can be pressed, so run until Ctrl-C.
        while os.read(sys.stdin.fileno(), 1) not in (b"q", b"Q", b""):
            pass


@contextlib.contextmanager
def _cbreak_mode() -> Iterator[None]:
    """Make the terminal pass on each key at once, without echo."""
    if not sys.stdin.isatty():
        yield
        return
    saved_attributes = termios.tcgetattr(sys.stdin)
    try:
        tty.setcbreak(sys.stdin)
        yield
    finally:
        with contextlib.suppress(termios.error):  # The terminal is gone.
            termios.tcsetattr(sys.stdin, termios.TCSAFLUSH, saved_attributes)


class TopScreen:
    """One snapshot of the node as a screen, whose lines are cut to the terminal's width.

    Attributes:
        failure: why the snapshot is outdated; empty if it is not.
    """

    def __init__(self, client: AdminClient, *, height: int | None) -> None:
        """Fetch as much from the node as `height` lines can show, or everything if it is None."""
        self.failure = ""
        self._height = height
        self._status = fetch_grouped_status(client)
        # Findings are the problems that the cluster reports, such as a backend that is down.
        self._findings = health.active_findings(self._status)
        self._members = fetch_member_details(client)
        self._traffic = decode_each(TrafficView, client.get("/v1/traffic")["traffic"])
        limit_param = {} if height is None else {"limit": str(min(height, POOLS_MAX))}
        response = client.get("/v1/pools", **limit_param)
        self._pools = decode_each(PoolView, response["pools"])
        self._uncounted_nodes = decode(CountedNodesView, response.get("nodes", {})).missing
        """The nodes whose load is missing from the backends' figures, each with the reason."""
        self._events = health.recent_events(client, limit=EVENTS_SHOWN)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Yield the lines; the backends get the height that the other parts leave."""
        width = options.max_width
        top_lines = [*self._header_lines(), *self._charts(width), Text(), self._members_line()]
        top_lines += [Text(), self._coverage_line()]
        event_lines = [Text(), *map(health.event_line, self._events)] if self._events else []

        free_lines = (
            None if self._height is None else self._height - len(top_lines) - len(event_lines)
        )
        # If few lines are left for the backends, leave out the events.
        if free_lines is not None and free_lines < 2 + EVENTS_SHOWN:
            free_lines = free_lines + len(event_lines)
            event_lines = []

        for line in (*top_lines, *self._backend_lines(width, free_lines), *event_lines):
            if self._height is not None:
                line.truncate(width, overflow="ellipsis")
            yield line

    def _header_lines(self) -> Iterator[Text]:
        """Yield the summary of the findings, details of the worst one, and a line on the node."""
        status = self._status
        summary = health.summary_line(self._findings, health.muted_findings(status))
        yield Text(self.failure, "bold red") if self.failure else summary
        if self._findings:
            worst = self._findings[0]
            cause = filter(None, worst.causes[:1] or [worst.detail])
            yield Text(legible(" · ".join([*health.circumstances(worst.incident, status), *cause])))

        node_details = [
            f"cluster {status.cluster}" if status.cluster else "standalone",
            # Pins are the entries of the stick table; "behind" means that the node lacks some.
            f"{status.pins:,} pins" + ("" if status.in_sync else ", behind"),
            f"up {plain_text.format_duration(status.uptime_s)}",
            *([f"idle mutes: {len(status.idle_mutes):,}"] if status.idle_mutes else ()),
            "q quits",
        ]
        yield Text.assemble((status.node, "bold"), (f" · {' · '.join(node_details)}", "dim"))
        if not self._findings:
            yield Text()  # This keeps the parts below from moving when a finding appears.

    def _charts(self, width: int) -> Iterator[Text]:
        """Yield bar charts of the latest traffic, with as many samples as fit into `width`."""
        samples = self._traffic[-max(1, width - CAPTION_WIDTH - 1) :]
        yield Text("traffic of this node, a bar for every 10 s", "dim")
        charts: list[tuple[str, list[float | None], Callable[[float], str], str]] = [
            ("requests/s", [sample.requests_per_s for sample in samples], "{:,.1f}".format, "cyan"),
            ("errors/s", [sample.errors_per_s for sample in samples], "{:,.1f}".format, "red"),
            ("95 % below", [sample.p95_s for sample in samples], show.format_latency, "blue"),
        ]
        for name, values, format_value, colour in charts:
            latest = format_value(values[-1]) if values and values[-1] is not None else "-"
            caption = f"{name}{latest:>{CAPTION_WIDTH - len(name)}} "
            yield Text.assemble(caption, (_bars(values), colour if any(values) else "dim"))

    def _members_line(self) -> Text:
        """Return one line with the members grouped by state; those that are alive come last."""
        names_by_state: dict[str, list[str]] = {}
        alive_last = sorted(self._members, key=lambda member: show.member_state(member) == "alive")
        for member in alive_last:
            names_by_state.setdefault(show.member_state(member), []).append(member.name)
        parts = (
            show.styled_state(state) + f": {', '.join(group)}"
            for state, group in names_by_state.items()
        )
        return Text.assemble(("members  ", "bold"), Text(" · ").join(parts))

    def _coverage_line(self) -> Text:
        """Return the line that says which nodes are counted in the backends' figures."""
        missing = ", ".join(self._uncounted_nodes)
        counted = f"all nodes but {missing}" if missing else "all nodes"
        return Text(f"states of this node, figures of {counted}", "dim")

    def _backend_lines(self, width: int, free_lines: int | None) -> list[Text]:
        """Return the table of backends in at most `free_lines` lines; those not up come first."""
        backends = [(pool, backend) for pool in self._pools for backend in pool.backends]
        backends.sort(
            key=lambda pair: STATE_SORT_ORDER.get(
                show.backend_state(pair[1]), len(STATE_SORT_ORDER)
            )
        )
        # The response may have been cut by `limit`, so take the total from the status.
        total = sum(self._status.backends.values()) or len(backends)
        # The headings take one line, and "and N more" takes another.
        if free_lines is not None and total > free_lines - 1:
            del backends[max(0, free_lines - 2) :]

        is_lower_bound = bool(self._uncounted_nodes)
        rows = [[Text(heading, "bold") for heading in HEADINGS]]
        rows += [
            _backend_cells(pool, backend, is_lower_bound=is_lower_bound)
            for pool, backend in backends
        ]
        lines = _align_rows(rows, width)
        if total > len(backends):
            lines.append(Text(f"and {total - len(backends):,} more; see `meshlb pools`", "dim"))
        return lines


def _backend_cells(pool: PoolView, backend: BackendView, *, is_lower_bound: bool) -> list[Text]:
    """Return a backend's cells, in the order of `HEADINGS`.

    With `is_lower_bound`, some nodes are not counted, and the connections get a `+`.
    """
    # `for_s` is the age of the health state, not of "failing".
    has_state_age = show.backend_state(backend) != "failing"
    mark = "+" if is_lower_bound else ""
    return [
        Text(f"{pool.name}/{backend.name}"),
        show.styled_state(show.backend_state(backend)),
        # Keep only the largest unit of the duration.
        Text(
            " ".join(plain_text.format_duration(backend.for_s).split()[:2]) if has_state_age else ""
        ),
        Text(str(backend.weight)),
        Text(f"{backend.cluster.connections:,}{mark}"),
        Text(f"{backend.pins:,}"),
        Text(f"{backend.requests:,}"),
        Text(f"{backend.errors:,}", "bold red" if backend.errors else ""),
        Text(show.format_latency(backend.p95_s)),
    ]


def _align_rows(rows: Sequence[Sequence[Text]], width: int) -> list[Text]:
    """Return a line for each row; if they are too wide, the names in front are shortened."""
    widths = [max(cell.cell_len for cell in column) for column in zip(*rows, strict=True)]
    # Two spaces precede each column but the first.
    other_columns_width = sum(column_width + 2 for column_width in widths[1:])
    widths[0] = max(len(HEADINGS[0]), min(widths[0], width - other_columns_width))
    for name, state, *numbers in rows:
        # Cut off the start, because the end is what tells the backends of a pool apart.
        if name.cell_len > widths[0]:
            name.plain = "…" + name.plain[1 - widths[0] :]
        name.align("left", widths[0])
        state.align("left", widths[1])
        for cell, cell_width in zip(numbers, widths[2:], strict=True):
            cell.align("right", cell_width)
    return [Text("  ").join(row) for row in rows]


def _bars(values: Sequence[float | None]) -> str:
    """Return a bar for each value, scaled to the highest one; None becomes a gap."""
    highest = max((value or 0 for value in values), default=0) or 1
    return "".join(
        " " if value is None else BARS[round((len(BARS) - 1) * value / highest)] for value in values
    )
