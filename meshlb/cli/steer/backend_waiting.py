"""Waits until backends are empty or up at all nodes, and moves their sessions at a deadline.

This implements `--wait` of `meshlb drain` and `meshlb ready`. It polls the admin API for each
backend's remainder: the requests, tunnels and pins that the nodes still have at that backend. The
remainder's field `order` is the state that an operator has set: "up", "draining" or "maintenance".
`missing` has the nodes that have not answered, each with the reason. A tunnel is a connection that
is only relayed, such as a WebSocket.

This process requests each step of a move, so the move stops if the process ends.
"""

import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import field, replace
from functools import partial
from typing import Any, Final

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient, backend_path, quote_path_segment, state_path
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError, print_error
from meshlb.cli.queries import fetch_members, fetch_status
from meshlb.model import StreamAction
from meshlb.monitoring.decoded_views import decode
from meshlb.records import dataclass
from meshlb.views import MovedView, RemainderView

type BackendKey = tuple[str, str]
"""The pool and the name of a backend."""

EXIT_CODES: Final = {"done": 0, "timeout": 3, "unknown": 4}

POLL_S: Final = 0.5

POLL_S_MAX: Final = 5.0
"""The longest pause while only cookies have to expire; each poll makes the node scan its pins."""

CONFIRM_EMPTY_S: Final = 0.25
"""The pause before a backend that seems empty is polled again to make sure.

A node's worker processes report their requests a moment late.
"""

PRINT_EVERY_S: Final = 2.0
"""The shortest interval between progress lines."""

REPEAT_EVERY_S: Final = 30.0
"""The interval between progress lines while nothing changes."""

UNREACHABLE_S_MAX: Final = 30.0
"""How long the node may be unreachable, as it is during an upgrade; then the command fails."""

MOVE_STEP_PINS_MAX: Final = 2_000
"""Roughly the most pins that one request moves."""

MOVE_STEP_TIMEOUT_S: Final = 60.0
"""The time-out of a request that moves pins."""

POOL_STATE_TIMEOUT_S: Final = 60.0
"""The time-out for setting the state of a whole pool.

After every few dozen backends, the node waits for the members that have not confirmed the change.
"""

PROBE_TIMEOUT_S: Final = 130.0
"""The time-out of a request that has all nodes run a backend's health check.

One check may take a minute, and the node waits twice as long for the results of the other nodes.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbedRemainder(RemainderView):
    """A backend's remainder with its health-check results; `--json` lists these in `backends`."""

    probes: Mapping[str, str] = field(default_factory=dict)
    """Each node's error from the health check that this command requested; "" if it passed."""


def wait_for_empty(
    poll: Callable[[], Sequence[RemainderView]],
    timeout_s: float | None,
    *,
    close_tunnels: Callable[[], None] = lambda: None,
    cut_requests: Callable[[], None] | None = None,
    on_progress: Callable[[], None] = lambda: None,
    pause_s_max: float = POLL_S_MAX,
) -> Sequence[RemainderView]:
    """Poll until all backends are empty twice in a row, or time is up; return the last poll.

    Args:
        poll: returns the current remainder of each backend.
        timeout_s: None waits for ever.
        close_tunnels: called after each poll that finds open tunnels, unless time is up.
        cut_requests: if given, replaces `close_tunnels` after a poll that finds running requests.
        on_progress: called after each poll that finds something left, unless time is up.
        pause_s_max: the longest pause between two polls.
    """
    deadline = _deadline(timeout_s)
    was_empty = False
    while True:
        remainders = poll()
        is_empty = all(remainder.empty for remainder in remainders)
        if is_empty:
            if was_empty:
                return remainders
            was_empty = True
            time.sleep(CONFIRM_EMPTY_S)
            continue  # Confirm the result, even after the deadline.
        if time.monotonic() >= deadline:
            return remainders
        was_empty = False

        on_progress()
        if cut_requests is not None and any(remainder.in_flight for remainder in remainders):
            cut_requests()
        elif any(remainder.tunnels for remainder in remainders):
            close_tunnels()
        # Poll less often if all that remains is the time in which clients may still return, for
        # example with a sticky cookie.
        is_busy = any(any(_usage_counts(remainder)) for remainder in remainders)
        pause_s = (
            POLL_S if is_busy else max(POLL_S, *(remainder.returning_s for remainder in remainders))
        )
        time.sleep(max(0.0, min(pause_s, pause_s_max, deadline - time.monotonic())))


def wait_after_move(
    poll: Callable[[], Sequence[RemainderView]],
    close: Callable[[StreamAction], None],
    *,
    cut_after_s: float | None,
    finish_s: float,
    on_cut: Callable[[], None],
    on_progress: Callable[[], None] = lambda: None,
    pause_s_max: float = POLL_S_MAX,
) -> Sequence[RemainderView]:
    """Wait until backends whose sessions have moved are empty; see `wait_for_empty`.

    Args:
        close: closes all their tunnels, and applies the action to their requests.
        cut_after_s: how long requests may run before they are cut; None cuts none.
        finish_s: how long to wait in the end, which is after the cut if there is one.
        on_cut: called once, before requests are cut.
    """
    close_tunnels = partial(close, streams_during_move(cut_after_s))
    wait = partial(
        wait_for_empty,
        poll,
        close_tunnels=close_tunnels,
        on_progress=on_progress,
        pause_s_max=pause_s_max,
    )
    if cut_after_s is None:
        return wait(finish_s)
    remainders = wait(cut_after_s)
    if all(remainder.empty for remainder in remainders):
        return remainders
    cut = partial(close, StreamAction.CUT)
    on_cut()
    cut()
    return wait(finish_s, cut_requests=cut)  # A node may have missed the first command.


def streams_during_move(cut_after_s: float | None) -> StreamAction:
    """Return what the steps of a move do with event streams, given the option `--cut-after`."""
    return StreamAction.END if cut_after_s is None else StreamAction.KEEP


def move_body(start: float, end: float, streams: StreamAction) -> dict[str, object]:
    """Return the body of the request that moves the sessions from `start` to `end`."""
    return {"from": start, "to": end, "streams": streams.value}


def paced_key_ranges(pins: int, spread_s: float) -> Iterator[tuple[float, float]]:
    """Yield consecutive ranges of the key space, so that `pins` pins move within `spread_s`.

    The space of all session keys runs from 0 to 1, so (0, 0.05) is about 5 % of the pins. Between
    two ranges, this sleeps until the next one is due.
    """
    began_at = time.monotonic()
    end = 0.0
    while end < 1:
        # Work one poll interval ahead of the schedule, and then sleep until it has caught up.
        due_end = (time.monotonic() - began_at + POLL_S) / spread_s if spread_s else 1.0
        start = end
        end = min(due_end, end + MOVE_STEP_PINS_MAX / max(1, pins), 1.0)
        yield start, end
        time.sleep(max(0.0, began_at + end * spread_s - time.monotonic()))


def prepare_to_enable(
    send: Callable[..., Any],
    backend_keys: Sequence[BackendKey],
    in_maintenance: Collection[BackendKey],
) -> None:
    """Keep sessions from moving between backends that are about to be enabled in this order.

    The first backend would take over the sessions of those that are still in maintenance. So these
    are set to draining first, in which they serve their own sessions and take over none.
    """
    for backend_key in backend_keys[1:]:
        if backend_key in in_maintenance:
            send("PUT", state_path(*backend_key), body={"state": "draining"}, is_interim=True)


def _deadline(timeout_s: float | None) -> float:
    return time.monotonic() + (math.inf if timeout_s is None else timeout_s)


class BackendWait:
    """Waits for backends to become empty or up, and prints the progress."""

    def __init__(
        self,
        client: AdminClient,
        backend_keys: Sequence[BackendKey],
        *,
        ignored: Sequence[str],
        as_json: bool,
        cut_after_s: float | None = None,
    ) -> None:
        """Poll the backends a first time, which changes nothing.

        Args:
            cut_after_s: how long streams and other requests may run after a move, before they are
                cut. With None, a move ends event streams at once, and cuts no request.

        Raises:
            NodeRefusedError: a backend is unknown.
        """
        self._client = client
        self._backend_keys = backend_keys
        self._as_json = as_json
        self._ignored_nodes = ",".join(ignored)
        """The nodes of `--ignore`, whose answers are not waited for, as a query parameter."""
        self._cut_after_s = cut_after_s
        self._moved_pins = 0
        self._not_in_service: dict[BackendKey, str] = {}
        """The backends that `until_up` has yet to put into service, each with its initial state."""
        self._whole_pool: str | None = None
        """The pool whose backends `until_up` puts into service, if it does so for all of them."""
        self._last_progress: tuple[object, float] = None, -math.inf
        """The progress lines that were printed last, and when."""
        self._describe: Callable[[ProbedRemainder], str] = describe_remainder
        """Formats a backend's line of progress; `until_up` replaces it."""
        self._remainders = [
            self._fetch_remainder(backend_key, client.send) for backend_key in backend_keys
        ]
        """The result of the latest poll, for each backend."""
        if ignored:
            _require_known_nodes(client, ignored)

    def in_service(self) -> list[BackendKey]:
        """Return the backends that were neither draining nor in maintenance at the last poll."""
        return [
            _backend_key(remainder) for remainder in self._remainders if remainder.order == "up"
        ]

    def until_empty(self, *, timeout_s: float | None, move_s: float | None, finish_s: float) -> int:
        """Wait until nothing is left at the drained backends, and return the exit code.

        Args:
            timeout_s: how long to wait for sessions to end; None waits for ever.
            move_s: the time over which the remaining sessions move after that; None moves none.
            finish_s: how long to wait for requests in flight after the move, or after the cut.
        """
        try:
            is_empty = self._poll_until_empty(timeout_s)
            # A backend in `maintenance --all` counts as empty, but may still have sessions.
            is_locking_out = any(remainder.is_locking_out for remainder in self._remainders)
            if move_s is not None and (is_locking_out or not is_empty):
                self._print(
                    f"{'' if is_empty else 'timed out; '}moving the remaining sessions within"
                    f" {plain_text.format_duration(move_s)}"
                )
                self._move_sessions(move_s)
                remainders = wait_after_move(
                    self._poll_drained,
                    self._close_all,
                    cut_after_s=self._cut_after_s,
                    finish_s=finish_s,
                    on_cut=partial(self._print, "cutting the requests that are left"),
                    on_progress=self._print_progress,
                )
                is_empty = all(remainder.empty for remainder in remainders)
        except (KeyboardInterrupt, NodeRefusedError) as error:
            # Report up-to-date figures, if the node still answers.
            with suppress(NodeRefusedError):
                self._remainders = [
                    self._fetch_remainder(backend_key, self._client.send)
                    for backend_key in self._backend_keys
                ]
            self._report_outcome(
                "interrupted" if isinstance(error, KeyboardInterrupt) else "failed"
            )
            print_error(f"stopped waiting; {self._advice_for_drain()}")
            raise
        if is_empty:
            return self._report_outcome("done")
        has_silent_node = any(remainder.missing for remainder in self._remainders)
        exit_code = self._report_outcome("unknown" if has_silent_node else "timeout")
        reason = "not every node has answered" if has_silent_node else "something is left"
        print_error(f"timed out, and {reason}; {self._advice_for_drain()}")
        return exit_code

    def until_up(self, *, timeout_s: float | None, whole_pool: str | None = None) -> int:
        """Put the backends into service, wait until they are up, and return the exit code.

        A backend is put into service once its health check fails at no node. The wait ends when all
        nodes report it as up, and a fresh health check passes too.

        Args:
            whole_pool: the name of the pool, if the backends are all of its backends.
        """
        self._whole_pool = whole_pool
        self._describe = _describe_health
        self._not_in_service = {
            _backend_key(remainder): remainder.order for remainder in self._remainders
        }
        try:
            if self._poll_until_up(timeout_s):
                return self._report_outcome("done")
        except KeyboardInterrupt:
            self._report_outcome("interrupted")
            print_error(f"stopped waiting; {self._advice_for_ready()}")
            raise
        has_silent_node = any(remainder.missing for remainder in self._remainders)
        exit_code = self._report_outcome("unknown" if has_silent_node else "timeout")
        print_error(f"timed out; {self._advice_for_ready()}, see `meshlb pools`")
        for remainder in self._remainders:
            if remainder.order == "up" and any(remainder.probes.values()):
                name = "/".join(_backend_key(remainder))
                print_error(f"{name} gets clients until it is down; run `meshlb drain {name}`")
        return exit_code

    # Waiting

    def _poll_until_empty(self, timeout_s: float | None) -> bool:
        """Poll until all backends are empty, and close nothing; return False on time-out."""
        remainders = wait_for_empty(self._poll_drained, timeout_s, on_progress=self._print_progress)
        return all(remainder.empty for remainder in remainders)

    def _poll_until_up(self, timeout_s: float | None) -> bool:
        """Poll at least once, until all backends are up; return False on time-out."""
        deadline = _deadline(timeout_s)
        while not self._enable_and_check():
            if time.monotonic() >= deadline:
                return False
            self._print_progress()
            time.sleep(max(0.0, min(POLL_S, deadline - time.monotonic())))
        return True

    def _enable_and_check(self) -> bool:
        """Put healthy backends into service, poll once, and return whether all are up."""
        faults = self._enable_healthy()
        self._poll()
        if faults:
            # Keep the health-check errors for the output, since the poll has replaced the
            # remainders.
            for remainder in self._remainders:
                self._update_remainder(remainder, probes=faults.get(_backend_key(remainder), {}))
            return False
        states = {node.state for remainder in self._remainders for node in remainder.nodes}
        if states != {"up"} or any(remainder.missing for remainder in self._remainders):
            return False
        # "up" may still stem from checks of the release that was just replaced, so check again.
        checks_passed = [self._probe(remainder)[0] for remainder in self._remainders]
        return all(checks_passed)

    def _enable_healthy(self) -> dict[BackendKey, Mapping[str, str]]:
        """Put healthy backends into service; return each other backend's errors, by node."""
        faults = {}
        healthy = []
        for remainder in self._remainders:
            backend_key = _backend_key(remainder)
            if backend_key not in self._not_in_service:
                continue
            if remainder.order not in ("up", self._not_in_service[backend_key]):
                raise NodeRefusedError(
                    f"another command has set {backend_key[1]} to {remainder.order}"
                )
            # Only a failed check keeps a backend out of service. A node that gives no result,
            # because it is silent or dead, does not.
            is_in_service = remainder.order == "up"
            has_passed, error_by_node = (True, {}) if is_in_service else self._probe(remainder)
            if not has_passed and any(error_by_node.values()):
                faults[backend_key] = error_by_node
            else:
                healthy.append(backend_key)
        self._enable(healthy)
        return faults

    def _enable(self, backend_keys: Sequence[BackendKey]) -> None:
        """Put backends into service, so that no session moves from one of them to another."""
        body = {"state": "up"}
        if self._whole_pool is not None and len(backend_keys) == len(self._backend_keys):
            path = f"/v1/pools/{quote_path_segment(self._whole_pool)}/state"
            self._send_with_retries("PUT", path, body=body, timeout_s=POOL_STATE_TIMEOUT_S)
            self._not_in_service.clear()
            return
        in_maintenance = {
            _backend_key(remainder)
            for remainder in self._remainders
            if remainder.order == "maintenance"
        }
        prepare_to_enable(self._send_with_retries, backend_keys, in_maintenance)
        for backend_key in backend_keys:
            self._send_with_retries("PUT", state_path(*backend_key), body=body)
            del self._not_in_service[backend_key]

    def _probe(self, remainder: ProbedRemainder) -> tuple[bool, Mapping[str, str]]:
        """Have all nodes run a backend's health check now.

        Returns:
            Whether it has passed, and each node's error ("" for none).
        """
        path = f"{backend_path(*_backend_key(remainder))}/probe"
        result = self._send_with_retries(
            "POST", path, ignore=self._ignored_nodes, timeout_s=PROBE_TIMEOUT_S
        )
        self._update_remainder(remainder, probes=result["nodes"], missing=result["missing"])
        return result["passed"], result["nodes"]

    def _update_remainder(self, remainder: ProbedRemainder, **changes: Mapping[str, str]) -> None:
        """Update fields of a backend's latest remainder, including its raw JSON for `--json`."""
        self._remainders[self._remainders.index(remainder)] = decode(
            ProbedRemainder, {**remainder.json, **changes}
        )

    def _poll(self) -> None:
        self._remainders = [
            self._fetch_remainder(backend_key, self._send_with_retries)
            for backend_key in self._backend_keys
        ]

    def _poll_drained(self) -> Sequence[RemainderView]:
        """Poll the backends, and fail if somebody has undone the drain of one."""
        self._poll()
        if back_in_service := self.in_service():
            names = ", ".join(name for _, name in back_in_service)
            raise NodeRefusedError(f"another command has put {names} back into service")
        return self._remainders

    def _fetch_remainder(
        self, backend_key: BackendKey, send: Callable[..., Any]
    ) -> ProbedRemainder:
        path = f"{backend_path(*backend_key)}/remainder"
        return decode(ProbedRemainder, send("GET", path, ignore=self._ignored_nodes))

    def _send_with_retries(self, method: str, path: str, **options: Any) -> Any:
        """Send a request; retry while the node does not answer or is starting."""
        deadline = time.monotonic() + UNREACHABLE_S_MAX
        while True:
            try:
                return self._client.send(method, path, **options)
            except NodeRefusedError as refusal:
                # The code is empty if the API has sent no error, as after a time-out.
                if refusal.code not in ("", "not_ready") or time.monotonic() >= deadline:
                    raise
            time.sleep(POLL_S)

    # Moving

    def _move_sessions(self, spread_s: float) -> None:
        """Move the sessions at an even pace, and put the backends into maintenance."""
        streams = streams_during_move(self._cut_after_s)
        for start, end in paced_key_ranges(
            max(remainder.pins for remainder in self._remainders), spread_s
        ):
            self._move_key_range(start, end, streams)
            self._poll_drained()
            self._print_progress()
        # A draining backend still gets clients with a sticky cookie but no pin, and some of these
        # were pinned during the move. Only maintenance keeps them away. Then move those late pins.
        for backend_key in self._backend_keys:
            self._send_with_retries("PUT", state_path(*backend_key), body={"state": "maintenance"})
        self._move_key_range(0.0, 1.0, streams)

    def _close_all(self, streams: StreamAction) -> None:
        """Close all tunnels of the backends, and apply `streams` to all their requests."""
        # A move closes the tunnels from 0 up to the end of its range. So the empty range at 1.0
        # closes all tunnels, and moves no pins.
        self._move_key_range(1.0, 1.0, streams)

    def _move_key_range(self, start: float, end: float, streams: StreamAction) -> None:
        """Move the sessions whose keys are between `start` and `end` of the key space (0 to 1)."""
        for backend_key in self._backend_keys:
            path = f"{backend_path(*backend_key)}/move"
            body = move_body(start, end, streams)
            answer = self._send_with_retries("POST", path, body=body, timeout_s=MOVE_STEP_TIMEOUT_S)
            self._moved_pins += decode(MovedView, answer).moved

    # Output

    def _print(self, text: str) -> None:
        if not self._as_json:
            plain_text.print_line(text)

    def _print_progress(self) -> None:
        # Compare the lines without the countdown `returning_s`, which changes at every poll.
        lines = [
            self._describe(replace(remainder, returning_s=0)) for remainder in self._remainders
        ]
        printed_lines, printed_at = self._last_progress
        interval_s = REPEAT_EVERY_S if lines == printed_lines else PRINT_EVERY_S
        if time.monotonic() >= printed_at + interval_s:
            self._last_progress = lines, time.monotonic()
            for remainder in self._remainders:
                if not remainder.empty:
                    self._print(self._describe(remainder))

    def _report_outcome(self, outcome: str) -> int:
        """Print the last state, and return the exit code."""
        if self._as_json:
            backends = [remainder.json for remainder in self._remainders]
            json_result.add_fields(
                {"outcome": outcome, "moved": self._moved_pins, "backends": backends}
            )
        for remainder in self._remainders:
            self._print(self._describe(remainder))
        if self._moved_pins:
            self._print(f"{_format_count(self._moved_pins, 'pin')} moved to other backends")
        return EXIT_CODES.get(outcome, 1)

    def _advice_for_ready(self) -> str:
        """Return advice for the operator after `until_up` has ended without success."""
        if names := " ".join(map("/".join, self._not_in_service)):
            return f"still out of service: {names}. Repeat this command once the health checks pass"
        return "a backend gets sessions as soon as it is up"

    def _advice_for_drain(self) -> str:
        """Return advice for the operator after `until_empty` has ended without success."""
        drained = [remainder for remainder in self._remainders if remainder.order != "up"]
        if not drained:
            return "no backend is draining"
        states = ", ".join(
            f"{remainder.backend} stays"
            f" {'in ' if remainder.order == 'maintenance' else ''}{remainder.order}"
            for remainder in drained
        )
        names = " ".join("/".join(_backend_key(remainder)) for remainder in drained)
        advice = f"{states}. Repeat this command to go on, or undo it with `meshlb ready {names}`"
        # Repeating does not help against an endless response.
        if self._cut_after_s is None and any(
            remainder.order == "maintenance" and remainder.in_flight for remainder in drained
        ):
            advice += ". With --move, --cut-after cuts requests that do not end"
        return advice


def _require_known_nodes(client: AdminClient, names: Sequence[str]) -> None:
    """Raise `CommandUsageError` unless the node knows all these names."""
    known = {member.name for member in fetch_members(client)}
    known.update(fetch_status(client).voters)
    if unknown := [name for name in names if name not in known]:
        known_names = ", ".join(sorted(known))
        raise CommandUsageError(
            f"--ignore: there is no node {unknown[0]!r}; there are: {known_names}"
        )


def _backend_key(remainder: RemainderView) -> BackendKey:
    return remainder.pool, remainder.backend


def _usage_counts(remainder: RemainderView) -> tuple[int, int, int, int]:
    """Return the numbers of requests in flight, queued requests, tunnels and pins."""
    # A pin leads no client to a backend in maintenance.
    pins = 0 if remainder.order == "maintenance" else remainder.pins
    return remainder.in_flight, remainder.waiting, remainder.tunnels, pins


def _format_count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def describe_remainder(remainder: RemainderView) -> str:
    """Return the remainder of a backend as one line."""
    name = f"{remainder.backend} of pool {remainder.pool}"
    nodes = remainder.nodes
    if remainder.empty:
        return f"{name}: nothing is left at {', '.join(node.name for node in nodes)}"
    nouns = ("running request", "queued request", "tunnel", "pin")
    counts = [
        _format_count(count, noun)
        for count, noun in zip(_usage_counts(remainder), nouns, strict=True)
        if count
    ]
    parts = [", ".join(counts)] if counts else []
    if remainder.returning_s:
        parts.append(
            "clients may come back for"
            f" {plain_text.format_duration(math.ceil(remainder.returning_s))}"
        )
    if not_draining := [node.name for node in nodes if not node.drained]:
        parts.append(f"not draining at {', '.join(not_draining)}")
    details = "; ".join([*parts, *_describe_silent_nodes(remainder)])
    return f"{name}: {details or 'no request, tunnel or pin'}"


def _describe_health(remainder: ProbedRemainder) -> str:
    """Return one line with the backend's health, as each node sees it."""
    nodes_by_state: dict[str, list[str]] = {}
    for node in remainder.nodes:
        fault = remainder.probes.get(node.name)
        state = f"fails its health check ({fault})" if fault else node.state
        nodes_by_state.setdefault(state or "not configured", []).append(node.name)
    parts = [f"{state} at {', '.join(names)}" for state, names in nodes_by_state.items()]
    details = "; ".join([*parts, *_describe_silent_nodes(remainder)])
    return f"{remainder.backend} of pool {remainder.pool}: {details}"


def _describe_silent_nodes(remainder: RemainderView) -> list[str]:
    """Return a phrase for each node that has not answered."""
    return [f"unknown at {node}, as {why}" for node, why in remainder.missing.items()]
