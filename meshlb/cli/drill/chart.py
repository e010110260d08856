"""Draws the timeline of a drill as SVG: states, requests and latencies over one axis of time. Pure.

Colours and fonts are in `page.css`.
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
HEADING_HEIGHT, LANE_HEIGHT, PLOT_HEIGHT = 32, 19, 88
CHARACTER_WIDTH: Final = 6.4
"""A generous estimate of a character's width, used to omit labels that would not fit."""

LANES_MAX: Final = 8
"""The most nodes, and the most backends, that are drawn; those with trouble come first."""
NAME_CHARACTERS_MAX: Final = 14
"""The longest name in front of a lane; a longer one loses its middle."""

TIME_STEPS_S: Final = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1_800, 3_600)
LATENCY_FLOOR_S: Final = 0.001


def chart(timeline: Timeline, *, max_gap_s: float) -> Element:
    """Return the chart; `max_gap_s` is drawn as a line among the latencies."""
    return TimelineChart(timeline).draw(max_gap_s)


class TimelineChart:
    """Draws panels from top to bottom."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._y = 0.0 if timeline.fault_from_s is None else 14.0
        """Where the next panel begins."""

    def draw(self, max_gap_s: float) -> Element:
        """Return the whole chart."""
        nodes = self._timeline.nodes
        backends = self._timeline.backends
        panels = [
            *self._lanes("Nodes", list(nodes.items())),
            *self._lanes("Backends", list(backends.items())),
            *self._requests(),
            *self._latencies(max_gap_s),
        ]
        return tag(
            "svg",
            *self._fault(),
            *panels,
            *self._time_axis(),
            viewBox=f"0 0 {WIDTH} {self._y + 24:g}",
            role="img",
            aria_label="States of nodes and backends, requests and latencies during the drill",
        )

    def _x(self, at_s: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * min(1.0, at_s / (self._timeline.seconds or 1.0)), 1)

    def _heading(self, title: str, *legend: tuple[str, str]) -> Iterator[Element]:
        """Begin a panel; `legend` has a CSS class and a label for each colour."""
        self._y += HEADING_HEIGHT
        y = self._y - 9
        x = float(RIGHT)
        yield tag("text", title, x=0, y=y, class_="heading")
        for kind, meaning in reversed(legend):
            x -= len(meaning) * 6.0 + 28
            yield tag("rect", x=x + 12, y=y - 8, width=9, height=9, rx=2, class_=kind)
            yield tag("text", meaning, x=x + 25, y=y)

    def _fault(self) -> Iterator[Element]:
        from_s = self._timeline.fault_from_s
        until_s = self._timeline.fault_until_s
        if from_s is None or until_s is None:
            return
        left = self._x(from_s)
        right = self._x(until_s)
        yield tag("rect", x=left, y=18, width=right - left, height=self._y - 18, class_="fault")
        yield tag("path", d=f"M{left} {self._y}V18H{right}V{self._y}", class_="fault-edge")
        label = f"fault, {duration(until_s - from_s)}"
        yield tag("text", label, x=min(left, RIGHT - 80.0), y=12, class_="fault-label")

    def _lanes(
        self, title: str, lanes: Sequence[tuple[str, Sequence[StateChange]]]
    ) -> Iterator[Element]:
        if not lanes:
            return
        if len(lanes) > LANES_MAX:
            title = f"{title} ({LANES_MAX} of {len(lanes):,})"
            lanes = sorted(lanes, key=lambda lane: -max(STATES.index(c.state) for c in lane[1]))
        yield from self._heading(title)
        for name, changes in lanes[:LANES_MAX]:
            yield tag("text", _shortened(name), x=LEFT - 8, y=self._y + 11, class_="end")
            ends_s = [*(change.at_s for change in changes[1:]), self._timeline.seconds]
            for change, until_s in zip(changes, ends_s, strict=True):
                yield from self._span(name, change, until_s)
            self._y += LANE_HEIGHT

    def _span(self, name: str, change: StateChange, until_s: float) -> Iterator[Element]:
        left = self._x(change.at_s)
        kind = _severity(change.state)
        width = max(1.0, self._x(until_s) - left)
        hint = tag("title", f"{name}: {change.state} from {change.at_s:.1f} s to {until_s:.1f} s")
        yield tag("rect", hint, x=left, y=self._y, width=width, height=15, class_=f"span {kind}")
        if width > len(change.state) * CHARACTER_WIDTH + 4:
            yield tag("text", change.state, x=left + 5, y=self._y + 11, class_=f"state {kind}")

    def _grid_line(self, y: float, label: str) -> Iterator[Element]:
        yield tag("path", d=f"M{LEFT} {y:.1f}H{RIGHT}", class_="grid")
        yield tag("text", label, x=LEFT - 8, y=y + 4, class_="end")

    def _requests(self) -> Iterator[Element]:
        legend = (
            ("served", "served"),
            ("unanswered", "no response, tried again"),
            ("worse", "worse response"),
        )
        yield from self._heading("Requests per second", *legend)
        intervals = self._timeline.intervals
        interval_s = self._timeline.interval_s
        most = max((each.served + each.unanswered + each.worse for each in intervals), default=0)
        top = _round_up(max(1.0, most / interval_s))
        self._y += PLOT_HEIGHT + 6
        for share in (0, 0.5, 1):
            yield from self._grid_line(self._y - share * PLOT_HEIGHT, f"{share * top:g}")
        for index, each in enumerate(intervals):
            left = self._x(index * interval_s)
            y = self._y
            width = 0.84 * (self._x((index + 1) * interval_s) - left)
            counts = {"served": each.served, "unanswered": each.unanswered, "worse": each.worse}
            for kind, count in counts.items():
                if count:
                    height = max(1.5, count / interval_s / top * PLOT_HEIGHT)
                    y -= height
                    yield tag("rect", x=left, y=y, width=width, height=height, class_=kind)

    def _latencies(self, max_gap_s: float) -> Iterator[Element]:
        legend = (
            ("median", "median response"),
            ("wait", "longest wait"),
            ("worse", "over the limit"),
        )
        self._y += 6
        yield from self._heading("Latency", *legend)
        intervals = self._timeline.intervals
        interval_s = self._timeline.interval_s
        top_s = 2 * max([max_gap_s, *(each.longest_wait_s for each in intervals)])
        self._y += PLOT_HEIGHT + 12

        def y_of(seconds: float) -> float:
            share = math.log(max(1.0, seconds / LATENCY_FLOOR_S), top_s / LATENCY_FLOOR_S)
            return round(self._y - share * (PLOT_HEIGHT + 12), 1)

        for power in range(int(math.log10(top_s / LATENCY_FLOOR_S)) + 1):
            seconds = LATENCY_FLOOR_S * 10**power
            yield from self._grid_line(y_of(seconds), duration(seconds))
        limit_y = y_of(max_gap_s)
        yield tag("path", d=f"M{LEFT} {limit_y}H{RIGHT}", class_="limit")
        yield tag("text", f"limit {max_gap_s:g} s", x=RIGHT, y=limit_y + 13, class_="end limit")
        points = [(self._x((n + 0.5) * interval_s), each) for n, each in enumerate(intervals)]
        for is_served, run in groupby(points, key=lambda point: bool(point[1].served)):
            if is_served:
                line = " ".join(f"{x},{y_of(each.p50_s or 0.0)}" for x, each in run)
                yield tag("polyline", points=line)
        for x, each in points:
            if wait_s := each.longest_wait_s:
                kind, radius = ("worse", 3.2) if wait_s > max_gap_s else ("wait", 2.0)
                hint = tag("title", duration(wait_s))
                yield tag("circle", hint, cx=x, cy=y_of(wait_s), r=radius, class_=kind)

    def _time_axis(self) -> Iterator[Element]:
        seconds = self._timeline.seconds
        hours_s = 3_600 * math.ceil(seconds / 36_000)
        step_s = next((step for step in TIME_STEPS_S if seconds / step <= 12), hours_s)
        unit_s, unit = (
            (3_600, "h") if step_s >= 3_600 else (60, "min") if step_s >= 60 else (1, "s")
        )
        for at_s in range(0, int(seconds) + 1, step_s):
            x = self._x(at_s)
            yield tag("path", d=f"M{x} {self._y}v5", class_="grid")
            anchor = "end" if x > RIGHT - 12 else "middle"
            yield tag("text", f"{at_s // unit_s} {unit}", x=x, y=self._y + 18, class_=anchor)


def _severity(state: str) -> str:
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
    """Return the next round number whose half is round too."""
    power = 10.0 ** math.floor(math.log10(value))
    return next(step * power for step in (1, 2, 3, 4, 6, 8, 10) if step * power >= value)
