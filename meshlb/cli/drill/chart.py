"""Draws the timeline of a drill as SVG, for its HTML report.

The chart has four panels over one time axis: the states of the nodes, those of the backends,
requests per second, and latencies. Each node and backend has a lane, a horizontal bar that is
coloured by its state.

Lengths are in SVG units, and y grows downwards. Colours and fonts are in `page.css`.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final
from xml.etree.ElementTree import Element

from meshlb.cli.drill.markup import tag
from meshlb.cli.drill.timeline import HEALTHY, STATES, StateChange, Timeline
from meshlb.text.durations import duration

WIDTH: Final = 880
LEFT, RIGHT = 96, WIDTH - 8
"""The x coordinates of the ends of the time axis. Labels go to the left of it."""
HEADING_HEIGHT, LANE_HEIGHT, PLOT_HEIGHT = 32, 19, 88
CHARACTER_WIDTH: Final = 6.4
"""A generous estimate of a character's width, used to omit labels that would not fit."""

LANES_MAX: Final = 8
"""The most nodes, and the most backends, that are drawn; those with the worst states are chosen."""
NAME_CHARACTERS_MAX: Final = 14
"""The longest name in front of a lane; a longer one loses its middle."""

TIME_STEPS_S: Final = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1_800, 3_600)
"""The distances between ticks that the time axis may use."""
LATENCY_FLOOR_S: Final = 0.001
"""The latency at the bottom of the logarithmic latency axis."""


def chart(timeline: Timeline, *, max_gap_s: float) -> Element:
    """Return the chart. The limit `max_gap_s` (`--max-gap`) is a line in the latency panel."""
    return TimelineChart(timeline).draw(max_gap_s)


class TimelineChart:
    """Draws the panels of one chart from top to bottom; each panel moves `_y` down."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        # With a fault, leave space for its label above the first panel.
        self._y = 0.0 if timeline.fault_from_s is None else 14.0
        """The y coordinate down to which the chart has been drawn."""

    def draw(self, max_gap_s: float) -> Element:
        """Return the whole chart."""
        nodes = self._timeline.nodes
        backends = self._timeline.backends
        # Draw the panels first: the fault's band and the time axis need the final `_y`.
        panels = [
            *self._lanes_panel("Nodes", list(nodes.items())),
            *self._lanes_panel("Backends", list(backends.items())),
            *self._requests_panel(),
            *self._latency_panel(max_gap_s),
        ]
        return tag(
            "svg",
            *self._fault_band(),
            *panels,
            *self._time_axis(),
            viewBox=f"0 0 {WIDTH} {self._y + 24:g}",
            role="img",
            aria_label="States of nodes and backends, requests and latencies during the drill",
        )

    def _x(self, at_s: float) -> float:
        """Return the x coordinate for a time in seconds since the start of the drill."""
        fraction = min(1.0, at_s / (self._timeline.seconds or 1.0))
        return round(LEFT + (RIGHT - LEFT) * fraction, 1)

    def _heading(self, title: str, *legend: tuple[str, str]) -> Iterator[Element]:
        """Begin a panel; `legend` has a CSS class and a label for each colour."""
        self._y += HEADING_HEIGHT
        y = self._y - 9
        x = float(RIGHT)
        yield tag("text", title, x=0, y=y, class_="heading")
        # The legend is right-aligned, so it is laid out from its last entry.
        for css_class, label in reversed(legend):
            x -= len(label) * 6.0 + 28
            yield tag("rect", x=x + 12, y=y - 8, width=9, height=9, rx=2, class_=css_class)
            yield tag("text", label, x=x + 25, y=y)

    def _fault_band(self) -> Iterator[Element]:
        """Yield the shaded band that marks the time of the fault, if there was one."""
        from_s = self._timeline.fault_from_s
        until_s = self._timeline.fault_until_s
        if from_s is None or until_s is None:
            return
        left = self._x(from_s)
        right = self._x(until_s)
        yield tag("rect", x=left, y=18, width=right - left, height=self._y - 18, class_="fault")
        yield tag("path", d=f"M{left} {self._y}V18H{right}V{self._y}", class_="fault-edge")
        label = f"fault, {duration(until_s - from_s)}"
        # Keep the label inside the chart, even if the fault began late.
        yield tag("text", label, x=min(left, RIGHT - 80.0), y=12, class_="fault-label")

    def _lanes_panel(
        self, title: str, lanes: Sequence[tuple[str, Sequence[StateChange]]]
    ) -> Iterator[Element]:
        """Yield a panel with a lane for each pair of a name and its changes of state."""
        if not lanes:
            return
        if len(lanes) > LANES_MAX:
            title = f"{title} ({LANES_MAX} of {len(lanes):,})"
            # Put the lanes that reached the worst states first, so that they are not left out.
            lanes = sorted(
                lanes, key=lambda lane: -max(STATES.index(change.state) for change in lane[1])
            )
        yield from self._heading(title)
        for name, changes in lanes[:LANES_MAX]:
            yield tag("text", _shortened(name), x=LEFT - 8, y=self._y + 11, class_="end")
            # Each state lasts until the next change, and the last state until the end.
            end_times_s = [*(change.at_s for change in changes[1:]), self._timeline.seconds]
            for change, until_s in zip(changes, end_times_s, strict=True):
                yield from self._state_span(name, change, until_s)
            self._y += LANE_HEIGHT

    def _state_span(self, name: str, change: StateChange, until_s: float) -> Iterator[Element]:
        """Yield the part of a lane for one state, with the state's name if that fits."""
        left = self._x(change.at_s)
        severity = _severity(change.state)
        width = max(1.0, self._x(until_s) - left)
        tooltip = tag(
            "title", f"{name}: {change.state} from {change.at_s:.1f} s to {until_s:.1f} s"
        )
        yield tag(
            "rect", tooltip, x=left, y=self._y, width=width, height=15, class_=f"span {severity}"
        )
        if width > len(change.state) * CHARACTER_WIDTH + 4:
            yield tag("text", change.state, x=left + 5, y=self._y + 11, class_=f"state {severity}")

    def _grid_line(self, y: float, label: str) -> Iterator[Element]:
        yield tag("path", d=f"M{LEFT} {y:.1f}H{RIGHT}", class_="grid")
        yield tag("text", label, x=LEFT - 8, y=y + 4, class_="end")

    def _requests_panel(self) -> Iterator[Element]:
        """Yield the panel of requests: a bar for each interval, stacked by outcome."""
        legend = (
            ("served", "served"),
            ("unanswered", "no response, tried again"),
            # A worse response is a server error, or worse than the session's earlier ones.
            ("worse", "worse response"),
        )
        yield from self._heading("Requests per second", *legend)
        intervals = self._timeline.intervals
        interval_s = self._timeline.interval_s
        highest_count = max(
            (interval.served + interval.unanswered + interval.worse for interval in intervals),
            default=0,
        )
        axis_max_rate = _round_up(max(1.0, highest_count / interval_s))
        self._y += PLOT_HEIGHT + 6
        for fraction in (0, 0.5, 1):
            yield from self._grid_line(
                self._y - fraction * PLOT_HEIGHT, f"{fraction * axis_max_rate:g}"
            )

        for index, interval in enumerate(intervals):
            left = self._x(index * interval_s)
            y = self._y
            width = 0.84 * (self._x((index + 1) * interval_s) - left)  # Leaves a gap between bars.
            counts = {
                "served": interval.served,
                "unanswered": interval.unanswered,
                "worse": interval.worse,
            }
            for outcome, count in counts.items():
                if count:
                    # The minimum height keeps a single failure visible.
                    height = max(1.5, count / interval_s / axis_max_rate * PLOT_HEIGHT)
                    y -= height
                    yield tag("rect", x=left, y=y, width=width, height=height, class_=outcome)

    def _latency_panel(self, max_gap_s: float) -> Iterator[Element]:
        """Yield the panel of latencies, which has a logarithmic axis."""
        legend = (
            ("median", "median response"),
            ("wait", "longest wait"),
            ("worse", "over the limit"),
        )
        self._y += 6
        yield from self._heading("Latency", *legend)
        intervals = self._timeline.intervals
        interval_s = self._timeline.interval_s
        axis_max_s = 2 * max([max_gap_s, *(interval.longest_wait_s for interval in intervals)])
        self._y += PLOT_HEIGHT + 12

        def y_of(seconds: float) -> float:
            fraction = math.log(max(1.0, seconds / LATENCY_FLOOR_S), axis_max_s / LATENCY_FLOOR_S)
            return round(self._y - fraction * (PLOT_HEIGHT + 12), 1)

        for power in range(int(math.log10(axis_max_s / LATENCY_FLOOR_S)) + 1):
            seconds = LATENCY_FLOOR_S * 10**power
            yield from self._grid_line(y_of(seconds), duration(seconds))

        limit_y = y_of(max_gap_s)
        yield tag("path", d=f"M{LEFT} {limit_y}H{RIGHT}", class_="limit")
        yield tag("text", f"limit {max_gap_s:g} s", x=RIGHT, y=limit_y + 13, class_="end limit")

        # The line of the median is interrupted where an interval has no served request.
        points = [
            (self._x((index + 0.5) * interval_s), interval)
            for index, interval in enumerate(intervals)
        ]
        for is_served, segment in groupby(points, key=lambda point: bool(point[1].served)):
            if is_served:
                coordinates = " ".join(
                    f"{x},{y_of(interval.p50_s or 0.0)}" for x, interval in segment
                )
                yield tag("polyline", points=coordinates)

        # A dot marks the longest wait of each interval.
        for x, interval in points:
            if wait_s := interval.longest_wait_s:
                css_class, radius = ("worse", 3.2) if wait_s > max_gap_s else ("wait", 2.0)
                tooltip = tag("title", duration(wait_s))
                yield tag("circle", tooltip, cx=x, cy=y_of(wait_s), r=radius, class_=css_class)

    def _time_axis(self) -> Iterator[Element]:
        seconds = self._timeline.seconds
        # Take the smallest step that divides the axis into at most 12 parts. For a very long drill,
        # take as many whole hours as divide it into at most 10.
        fallback_step_s = 3_600 * math.ceil(seconds / 36_000)
        step_s = next((step for step in TIME_STEPS_S if seconds / step <= 12), fallback_step_s)
        if step_s >= 3_600:
            unit_s, unit = 3_600, "h"
        elif step_s >= 60:
            unit_s, unit = 60, "min"
        else:
            unit_s, unit = 1, "s"
        for at_s in range(0, int(seconds) + 1, step_s):
            x = self._x(at_s)
            yield tag("path", d=f"M{x} {self._y}v5", class_="grid")
            anchor = "end" if x > RIGHT - 12 else "middle"
            yield tag("text", f"{at_s // unit_s} {unit}", x=x, y=self._y + 18, class_=anchor)


def _severity(state: str) -> str:
    """Return the CSS class that colours a state. `STATES` is ordered from best to worst."""
    if state in HEALTHY:
        return "good"
    if state == "unknown":
        return "off"
    return "bad" if STATES.index(state) >= STATES.index("maintenance") else "warn"


def _shortened(name: str) -> str:
    if len(name) <= NAME_CHARACTERS_MAX:
        return name
    half = NAME_CHARACTERS_MAX // 2
    return f"{name[: half - 1]}…{name[-half:]}"


def _round_up(value: float) -> float:
    """Return the next round number whose half, the middle grid line, is round too."""
    power = 10.0 ** math.floor(math.log10(value))
    return next(step * power for step in (1, 2, 3, 4, 6, 8, 10) if step * power >= value)
