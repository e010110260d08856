"""Waits until backends are empty or up at all nodes, and moves their sessions at a deadline.

This is `--wait` of `meshlb drain` and `meshlb ready`. Each poll gets a backend's *remainder*:
the requests, tunnels and pins that all nodes still have there. The command requests each step of a
move, so the move stops if this process ends.

In the code, `left` is a remainder, and `place` a `BackendKey`. `left.order` is the state that an
operator has set: "up", "draining" or "maintenance".
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import field, replace
from typing import Any, Final, TypeAlias

from meshlb.cli import plain_text
from meshlb.cli.client import AdminClient, backend_path, show_json, state_path
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError, print_error
from meshlb.cli.queries import ask_members, ask_status
from meshlb.errors import too_old
from meshlb.monitoring.decoded_views import decode
from meshlb.records import dataclass
from meshlb.views import MovedView, RemainderView

BackendKey: TypeAlias = tuple[str, str]
"""The pool and the name of a backend."""

EXIT_CODES: Final = {"done": 0, "timeout": 3, "unknown": 4}

POLL_S: Final = 0.5

POLL_S_MAX: Final = 5.0
"""The longest pause while only cookies have to expire; each poll makes the node scan its pins."""

CONFIRM_S: Final = 0.25
"""The pause before a second look at an empty backend, as workers report a moment late."""

PRINT_EVERY_S: Final = 2.0
REPEAT_EVERY_S: Final = 30.0
"""The shortest interval between progress lines, and the interval while nothing changes."""

ABSENCE_S_MAX: Final = 30.0
"""How long the node may be unreachable, as it is during an upgrade; then the command fails."""

STEP_PINS_MAX: Final = 2_000
STEP_S_MAX: Final = 60.0
"""About the most pins that one request moves, and how long it may take."""

PROBE_TIMEOUT_S: Final = 130.0
"""A probe may take a minute, and the node waits twice as long for those of the others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbedRemainder(RemainderView):
    """An item of `backends` in the output of `--json`."""

    probes: Mapping[str, str] = field(default_factory=dict)
    """Each node's error from the health check that this command requested; "" if it passed."""


def wait_for_empty(
    look: Callable[[], Sequence[RemainderView]],
    timeout_s: float | None,
    *,
    close_tunnels: Callable[[], None] = lambda: None,
    progress: Callable[[], None] = lambda: None,
    pause_s_max: float = POLL_S_MAX,
) -> Sequence[RemainderView]:
    """Poll `look` until all backends are empty twice in a row, or time is up; return its result."""
    deadline = _deadline(timeout_s)
    was_empty = False
    while True:
        lefts = look()
        is_empty = all(left.empty for left in lefts)
        # An empty backend gets its second look even after the deadline.
        if was_empty if is_empty else time.monotonic() >= deadline:
            return lefts
        if was_empty := is_empty:
            time.sleep(CONFIRM_S)
            continue
        progress()
        if any(left.tunnels for left in lefts):
            close_tunnels()
        is_busy = any(any(_counts(left)) for left in lefts)
        pause_s = POLL_S if is_busy else max(POLL_S, *(left.returning_s for left in lefts))
        time.sleep(max(0.0, min(pause_s, pause_s_max, deadline - time.monotonic())))


def paced_shares(pins: int, spread_s: float) -> Iterator[tuple[float, float]]:
    """Yield ranges of the key space, such as (0, 0.05), each when it is due to move."""
    began_at = time.monotonic()
    done = 0.0
    while done < 1:
        due = (time.monotonic() - began_at + POLL_S) / spread_s if spread_s else 1.0
        start = done
        done = min(due, done + STEP_PINS_MAX / max(1, pins), 1.0)
        yield start, done
        time.sleep(max(0.0, began_at + done * spread_s - time.monotonic()))


def _deadline(timeout_s: float | None) -> float:
    return time.monotonic() + (math.inf if timeout_s is None else timeout_s)


class BackendWait:
    """Waits for backends to become empty or up, and prints the progress."""

    def __init__(
        self,
        client: AdminClient,
        places: Sequence[BackendKey],
        *,
        ignored: Sequence[str],
        as_json: bool,
    ) -> None:
        """Poll the backends a first time, which changes nothing.

        Raises:
            NodeRefusedError: a backend is unknown, or a node is too old.
        """
        self._client = client
        self._places = places
        self._as_json = as_json
        self._ignored = ",".join(ignored)
        self._moved = 0
        self._held_back: dict[BackendKey, str] = {}
        """The backends that are not in service yet, each with its override at the start."""
        self._printed: tuple[object, float] = None, -math.inf
        self._describe: Callable[[ProbedRemainder], str] = what_is_left
        self._left = [self._remainder(place, client.send) for place in places]
        if older := self._left[0].older:
            raise NodeRefusedError(str(too_old(older, "--wait")))
        if ignored:
            _check_members(client, ignored)

    def in_service(self) -> list[BackendKey]:
        """Return the backends that were neither draining nor in maintenance at the last poll."""
        return [_place(left) for left in self._left if left.order == "up"]

    def until_empty(self, *, timeout_s: float | None, move_s: float | None, finish_s: float) -> int:
        """Wait until nothing is left of the drained backends, and return the exit code."""
        try:
            is_empty = self._become_empty(timeout_s, lambda: None)
            if not is_empty and move_s is not None:
                self._move(move_s)
                # The empty range moves no pins, but closes all tunnels up to its end.
                is_empty = self._become_empty(finish_s, lambda: self._move_part(1.0, 1.0))
        except (KeyboardInterrupt, NodeRefusedError) as error:
            with suppress(NodeRefusedError):
                self._left = [self._remainder(place, self._client.send) for place in self._places]
            self._end("interrupted" if isinstance(error, KeyboardInterrupt) else "failed")
            print_error(f"stopped waiting; {self._how_to_go_on()}")
            raise
        if is_empty:
            return self._end("done")
        is_unknown = any(left.missing for left in self._left)
        code = self._end("unknown" if is_unknown else "timeout")
        reason = "not every node has answered" if is_unknown else "something is left"
        print_error(f"timed out, and {reason}; {self._how_to_go_on()}")
        return code

    def until_up(self, *, timeout_s: float | None) -> int:
        """Put each backend into service once no node's probe of it fails; return the exit code.

        Waits until all nodes find the backends up, also by new probes.
        """
        self._describe = _where_it_is_up
        self._held_back = {_place(left): left.order for left in self._left}
        try:
            if self._come_up(timeout_s):
                return self._end("done")
        except KeyboardInterrupt:
            self._end("interrupted")
            print_error(f"stopped waiting; {self._what_follows()}")
            raise
        is_unknown = any(left.missing for left in self._left)
        code = self._end("unknown" if is_unknown else "timeout")
        print_error(f"timed out; {self._what_follows()}, see `meshlb pools`")
        for left in self._left:
            if left.order == "up" and any(left.probes.values()):
                name = "/".join(_place(left))
                print_error(f"{name} gets clients until it is down; run `meshlb drain {name}`")
        return code

    # Waiting

    def _become_empty(self, timeout_s: float | None, close: Callable[[], None]) -> bool:
        lefts = wait_for_empty(
            self._poll_drained, timeout_s, close_tunnels=close, progress=self._print_progress
        )
        return all(left.empty for left in lefts)

    def _come_up(self, timeout_s: float | None) -> bool:
        """Poll at least once, until all backends are up; return False on time-out."""
        deadline = _deadline(timeout_s)
        while not self._are_up():
            if time.monotonic() >= deadline:
                return False
            self._print_progress()
            time.sleep(max(0.0, min(POLL_S, deadline - time.monotonic())))
        return True

    def _are_up(self) -> bool:
        faults = self._admit()
        self._poll()
        if faults:
            for left in self._left:
                self._amend(left, probes=faults.get(_place(left), {}))
            return False
        states = {node.state for left in self._left for node in left.nodes}
        if states != {"up"} or any(left.missing for left in self._left):
            return False
        # A state may still be based on probes of the replaced release, so probe again.
        passed = [self._probe(left)[0] for left in self._left]
        return all(passed)

    def _admit(self) -> dict[BackendKey, Mapping[str, str]]:
        """Put healthy backends into service; return the probe errors of the others, by node."""
        faults = {}
        for left in self._left:
            if (place := _place(left)) not in self._held_back:
                continue
            if left.order not in ("up", self._held_back[place]):
                raise NodeRefusedError(f"another command has set {place[1]} to {left.order}")
            # Only a fault holds a backend back; a node that is silent, dead or older does not.
            has_passed, probes = (True, {}) if left.order == "up" else self._probe(left)
            if not has_passed and any(probes.values()):
                faults[place] = probes
            else:
                self._send("PUT", state_path(*place), body={"state": "up"})
                del self._held_back[place]
        return faults

    def _probe(self, left: ProbedRemainder) -> tuple[bool, Mapping[str, str]]:
        """Have all nodes probe a backend now; return whether it has passed, and the faults."""
        path = f"{backend_path(*_place(left))}/probe"
        try:
            found = self._send("POST", path, ignore=self._ignored, timeout_s=PROBE_TIMEOUT_S)
        except NodeRefusedError as refusal:
            if refusal.code != "not_found":
                raise
            found = {"passed": True, "nodes": {}, "missing": {}, "older": ["this node"]}
        for name in found["older"]:
            self._client.warn(f"{name} is too old to probe on request; its state may be outdated")
        self._amend(left, probes=found["nodes"], missing=found["missing"])
        return found["passed"], found["nodes"]

    def _amend(self, left: ProbedRemainder, **changes: Mapping[str, str]) -> None:
        """Update fields of a backend's latest remainder, including its raw JSON for `--json`."""
        self._left[self._left.index(left)] = decode(ProbedRemainder, {**left.json, **changes})

    def _poll(self) -> None:
        self._left = [self._remainder(place, self._send) for place in self._places]

    def _poll_drained(self) -> Sequence[RemainderView]:
        self._poll()
        if back := self.in_service():
            names = ", ".join(name for _, name in back)
            raise NodeRefusedError(f"another command has put {names} back into service")
        return self._left

    def _remainder(self, place: BackendKey, send: Callable[..., Any]) -> ProbedRemainder:
        path = f"{backend_path(*place)}/remainder"
        return decode(ProbedRemainder, send("GET", path, ignore=self._ignored))

    def _send(self, method: str, path: str, **more: Any) -> Any:
        """Send a request; retry while the node does not answer or is starting."""
        deadline = time.monotonic() + ABSENCE_S_MAX
        while True:
            try:
                return self._client.send(method, path, **more)
            except NodeRefusedError as refusal:
                if refusal.code not in ("", "not_ready") or time.monotonic() >= deadline:
                    raise
            time.sleep(POLL_S)

    # Moving

    def _move(self, spread_s: float) -> None:
        """Move the sessions at an even pace, and put the backends into maintenance."""
        self._print(
            f"timed out; moving the remaining sessions within {plain_text.duration(spread_s)}"
        )
        for start, end in paced_shares(max(left.pins for left in self._left), spread_s):
            self._move_part(start, end)
            self._poll_drained()
            self._print_progress()
        # Only maintenance keeps away cookies that have no pin, or were pinned during the move.
        for place in self._places:
            self._send("PUT", state_path(*place), body={"state": "maintenance"})
        self._move_part(0.0, 1.0)

    def _move_part(self, start: float, end: float) -> None:
        for place in self._places:
            path, body = f"{backend_path(*place)}/move", {"from": start, "to": end}
            answer = self._send("POST", path, body=body, timeout_s=STEP_S_MAX)
            self._moved += decode(MovedView, answer).moved

    # Output

    def _print(self, text: str) -> None:
        if not self._as_json:
            plain_text.line(text)

    def _print_progress(self) -> None:
        lines = [self._describe(replace(left, returning_s=0)) for left in self._left]
        printed, printed_at = self._printed
        if time.monotonic() >= printed_at + (REPEAT_EVERY_S if lines == printed else PRINT_EVERY_S):
            self._printed = lines, time.monotonic()
            for left in self._left:
                if not left.empty:
                    self._print(self._describe(left))

    def _end(self, outcome: str) -> int:
        """Print the last state, and return the exit code."""
        if self._as_json:
            backends = [left.json for left in self._left]
            show_json({"outcome": outcome, "moved": self._moved, "backends": backends})
        for left in self._left:
            self._print(self._describe(left))
        if self._moved:
            self._print(f"{_count(self._moved, 'pin')} moved to other backends")
        return EXIT_CODES.get(outcome, 1)

    def _what_follows(self) -> str:
        if names := " ".join(map("/".join, self._held_back)):
            return f"still out of service: {names}. Repeat this command once the health checks pass"
        return "a backend gets sessions as soon as it is up"

    def _how_to_go_on(self) -> str:
        drained = [left for left in self._left if left.order != "up"]
        if not drained:
            return "no backend is draining"
        states = ", ".join(
            f"{left.backend} stays {'in ' * (left.order == 'maintenance')}{left.order}"
            for left in drained
        )
        names = " ".join("/".join(_place(left)) for left in drained)
        return f"{states}. Repeat this command to go on, or undo it with `meshlb ready {names}`"


def _check_members(client: AdminClient, names: Sequence[str]) -> None:
    """Raise `CommandUsageError` unless the node knows all these names."""
    known = {each.name for each in ask_members(client)}
    known.update(ask_status(client).voters)
    if unknown := [name for name in names if name not in known]:
        there = ", ".join(sorted(known))
        raise CommandUsageError(f"--ignore: there is no node {unknown[0]!r}; there are: {there}")


def _place(left: RemainderView) -> BackendKey:
    return left.pool, left.backend


def _counts(left: RemainderView) -> tuple[int, int, int, int]:
    """Return the requests in flight and in queues, the tunnels, and the pins that lead there."""
    pins = 0 if left.order == "maintenance" else left.pins
    return left.in_flight, left.waiting, left.tunnels, pins


def _count(number: int, thing: str) -> str:
    return f"{number:,} {thing}{'' if number == 1 else 's'}"


def what_is_left(left: RemainderView) -> str:
    """Return the remainder of a backend as one line."""
    name = f"{left.backend} of pool {left.pool}"
    nodes = left.nodes
    if left.empty:
        return f"{name}: nothing is left at {', '.join(node.name for node in nodes)}"
    things = ("running request", "queued request", "tunnel", "pin")
    counts = [_count(n, thing) for n, thing in zip(_counts(left), things, strict=True) if n]
    parts = [", ".join(counts)] if counts else []
    if left.returning_s:
        parts.append(
            f"clients may come back for {plain_text.duration(math.ceil(left.returning_s))}"
        )
    if late := [node.name for node in nodes if not node.drained]:
        parts.append(f"not draining at {', '.join(late)}")
    return f"{name}: {'; '.join([*parts, *_unknown(left)]) or 'no request, tunnel or pin'}"


def _where_it_is_up(left: ProbedRemainder) -> str:
    by_state: dict[str, list[str]] = {}
    for node in left.nodes:
        fault = left.probes.get(node.name)
        state = f"fails its health check ({fault})" if fault else node.state
        by_state.setdefault(state or "not configured", []).append(node.name)
    parts = [f"{state} at {', '.join(names)}" for state, names in by_state.items()]
    return f"{left.backend} of pool {left.pool}: {'; '.join([*parts, *_unknown(left)])}"


def _unknown(left: RemainderView) -> list[str]:
    return [f"unknown at {node}, as {why}" for node, why in left.missing.items()]
