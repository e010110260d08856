"""Runs one row at one site, and compares what its clients get with the two controls.

In one the machine is switched off. In the other it has the same fault, but no duty moves.
"""

import json
import math
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import duties_given_up
from tests.peers.sick.clients import JUDGED_PAUSE_S, PAUSE_S, Attempt, Clients
from tests.peers.sick.site import FLOATING, WEB_PORT, SickSite
from tests.peers.sick.table import ALL_STARVED, CONTROL, HEALTHY, Row
from tests.peers.site.numbered import FalseEndError, WrongBytesError
from tests.peers.site.stream import Habit, Stream
from tests.peers.site.stream_clients import StreamTarget

CALM_S, GOAL_S, JUDGED_S = 5.0, 30.0, 12.0
"""How long clients run before the fault, after it, and then while they are judged."""
TIMEOUT_S = 3.0

HELD, SILENT_S_MAX = ("WebSocket", "WebSocket", "download", "download"), 20.0
"""Streams that stay open at the floating address, and the silence after which one is lost."""

MARGIN_S, SLOW_SHARE_MAX = 0.2, 0.34
"""An attempt is slow if it takes this much longer than the control's median. So many may be,
because the sites share a machine."""

CHANCE_SIGMAS = 2
"""By how many standard deviations two counts of failures may differ; clients pause at random."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    shape: str
    row: Row
    sick: str
    proof: str
    attempts: Sequence[Attempt]
    """Their times count from the fault."""
    lost: int
    """How many of the held connections were lost."""
    damage: Sequence[Exception]
    finding: str
    holder: str | None
    given_up: dict[str, int]
    """How many duties each node has given up."""
    tracebacks: Sequence[str]
    """The nodes that have logged one."""

    @property
    def last_failure_s(self) -> float:
        return max([0, *(each.began_at for each in self.attempts if each.error)])

    @property
    def address(self) -> str:
        return {self.sick: "stayed", None: "unknown"}.get(self.holder, "moved")

    def failures(self, since: float = 0.0) -> int:
        return sum(bool(each.error) for each in self.attempts if each.began_at >= since)

    def regrets(self, unmoved: Outcome) -> Iterator[str]:
        """Describe how clients fare worse than if no duty moved.

        A move may cost held connections only if it ends an outage that would have lasted.
        """
        is_cure = self.row.address == "moved" and unmoved.failures(GOAL_S) > self.failures(GOAL_S)
        if self.lost > unmoved.lost and not is_cure:
            yield f"{self.lost} connections are lost, but {unmoved.lost} if no duty moves"
        here, there = self.failures(), unmoved.failures()
        if here - there > CHANCE_SIGMAS * (2 * there) ** 0.5:
            yield f"{here} attempts fail, but {there} if no duty moves"

    def complaints(self, control: Outcome) -> Iterator[str]:
        if not self.proof:
            yield "the fault had no effect"
        for error in self.damage:
            yield f"a held stream has {error}"
        for name in self.tracebacks:
            yield f"{name} has logged a traceback"
        if self.row in (HEALTHY, ALL_STARVED) and any(self.given_up.values()):
            yield f"duties have moved: {self.given_up}"
        at_floating = by_client(self.attempts, since=GOAL_S)["download at floating"]
        if not self.row.address and all(each.error for each in at_floating):
            yield "no node serves at the floating address"
        if self.row.address not in ("", self.address):
            yield f"the address should have {self.row.address}, but {self.holder} has it"
        if (self.row.source or self.row is CONTROL) and not self.finding:
            yield f"no finding names {self.sick}"
        yield from self.harms(control)

    def harms(self, control: Outcome) -> Iterator[str]:
        """Describe each client that fares worse than with the machine off, where none may fail.

        That is not promised to clients that stay at a sick machine, nor to a pair with a bad line.
        """
        if self.row is ALL_STARVED or f"{self.shape}/{self.row.name}".startswith("pair/cluster"):
            return
        may_suffer = self.address != "moved" and self.row is not HEALTHY
        judged = by_client(self.attempts, since=GOAL_S)
        for client, usual in sorted(by_client(control.attempts, since=GOAL_S).items()):
            if may_suffer and client.endswith("floating"):
                continue
            if self.row.setup.rests_backends and client.startswith("session"):
                continue  # Sessions have had to leave the backend that was restarted.
            attempts, limit_s = judged[client], _median_s(usual) + MARGIN_S
            errors = [each.error for each in attempts if each.error]
            slow = [each for each in attempts if each.took_s > limit_s]
            if not attempts:
                yield f"{client}: hangs"
            elif errors:
                yield f"{client}: {len(errors)} of {len(attempts)} fail: {errors[-1][:90]}"
            elif len(slow) > SLOW_SHARE_MAX * len(attempts):
                times = f"{_median_s(slow):.2f} s, in the control {_median_s(usual):.2f} s"
                yield f"{client}: {len(slow)} of {len(attempts)} take about {times}"


def by_client(attempts: Sequence[Attempt], *, since: float) -> dict[str, list[Attempt]]:
    found = defaultdict(list)
    for each in attempts:
        if each.began_at >= since:
            found[each.client].append(each)
    return found


def _median_s(attempts: Sequence[Attempt]) -> float:
    return sorted(each.took_s for each in attempts)[len(attempts) // 2]


class Trial:
    """A site with its clients, which has just got its fault; it ends with `stack`."""

    def __init__(
        self,
        shape: str,
        row: Row,
        folder: Path,
        stack: ExitStack,
        *,
        timeout_s: float,
        calm_s: float,
        on_sickness: str = "hand-over",
    ) -> None:
        self.site = SickSite(shape, folder, stack, row.setup, on_sickness=on_sickness)
        is_split = shape == "pair" and row.splits_a_pair
        self.clients = Clients(self.site, timeout_s=timeout_s, roams=not is_split)
        self.held = [self._hold(kind) for kind in HELD]
        time.sleep(calm_s)
        self._earlier = {(each["id"], each["text"]) for each in self._findings()}
        (folder / "fault").write_text(time.strftime("%T UTC", time.gmtime()) + f" {row.source}\n")
        self.proof = row.fault(self.site)
        self.began_at = time.monotonic()

    def _hold(self, kind: str) -> Stream:
        stream = Stream(kind, FLOATING, Habit.CHATTY, has_tls=False, lasts_s=math.inf)
        crowd, target = self.site.crowd, StreamTarget({"http": (FLOATING, WEB_PORT)})
        crowd.start(crowd.carry(stream, target, silent_s_max=SILENT_S_MAX))
        wait_until(lambda: stream.down.received_bytes > 0, lambda: f"{stream}: {stream.errors}")
        return stream

    def damage(self) -> list[Exception]:
        """Return what has happened to held streams that is worse than a visible cut."""
        errors = [error for stream in self.held for error in [*stream.errors.values()]]
        return [each for each in errors if isinstance(each, WrongBytesError | FalseEndError)]

    def _findings(self) -> list[dict[str, Any]]:
        status = self.site.healthy[0].status()
        (self.site.folder / "status.json").write_text(json.dumps(status, indent=1))
        return status["findings"]

    def finding(self) -> str:
        """Return a new finding that names the sick machine, as a healthy node shows it."""
        name = self.site.sick.name
        new = [each for each in self._findings() if (each["id"], each["text"]) not in self._earlier]
        new = [each for each in new if "has recovered" not in each["text"]]
        new.sort(key=lambda each: each["kind"] != "sick")
        sentences = [
            *(each["text"] for each in new),
            *(f"{each['text']}: {each['detail']}" for each in new),
            *(cause for each in new for cause in each["causes"]),
            *(f"{each['text']} (at {name})" for each in new if each["nodes"] == [name]),
        ]
        return next((each for each in sentences if name in each), "")


def run(shape: str, row: Row, folder: Path, on_sickness: str) -> Outcome:
    with ExitStack() as stack:
        trial = Trial(
            shape, row, folder, stack, timeout_s=TIMEOUT_S, calm_s=CALM_S, on_sickness=on_sickness
        )
        site, clients = trial.site, trial.clients
        time.sleep(GOAL_S - PAUSE_S)
        clients.pause_s = JUDGED_PAUSE_S
        time.sleep(PAUSE_S + JUDGED_S)
        clients.stop()
        attempts = [it._replace(began_at=it.began_at - trial.began_at) for it in clients.attempts]
        lines = ("{1:6.1f} {2:6.3f} {0} {3}\n".format(*each) for each in attempts)
        (folder / "clients").write_text("".join(lines))
        return Outcome(
            shape=shape,
            row=row,
            lost=sum(bool(stream.errors) for stream in trial.held),
            damage=trial.damage(),
            sick=site.sick.name,
            attempts=attempts,
            finding=trial.finding(),
            holder=site.holder(site.healthy[0]),
            given_up={node.name: duties_given_up([node]) for node in site.nodes},
            tracebacks=[node.name for node in site.nodes if "Traceback" in node.output()],
            proof=trial.proof(),
        )
