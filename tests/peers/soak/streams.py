"""Keeps numbered streams of every kind open, and reports to the judge how each has ended.

HAProxy carries the same streams on the same links. Its failures are shown, and excuse nothing.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import product
from random import Random

from tests.peers.harness.child import PATIENCE_S, Child
from tests.peers.site.numbered import FalseEndError, WrongBytesError
from tests.peers.site.stream import Habit, PlannedResetError, Stream
from tests.peers.site.stream_clients import KINDS
from tests.peers.soak.judge import Harm, Incident, Judge
from tests.peers.soak.links import FORGETS_AFTER_S
from tests.peers.soak.site import CONTROL, SoakSite
from tests.peers.soak.users import LOGIN_S, SLOW_LOGIN

HABITS = {Habit.CHATTY: 4, Habit.SLOW: 2, Habit.IDLE: 1, Habit.BROKEN: 2}
LASTS_S = (3, 10, 30, 90)
IDLE_S = FORGETS_AFTER_S + 10
CONNECT_S = 5.0
"""How long a forward proxy tries to reach a destination, which an outage may exceed."""
UNDER_WAY_S = 30.0
"""An event explains no cut if the stream still delivered bytes this long after it."""
RESETS_MIN = 5
"""Of this many planned resets of one kind and side, at least one must arrive; links lose some."""
COLUMNS = ("streams", "kB", "complete", "after idling", "resets sent", "resets seen")
COLUMNS += ("cut", "false end", "wrong bytes")


def _was_reset(stream: Stream) -> bool:
    return isinstance(next(iter(stream.errors.values()), None), PlannedResetError)


def harms_of(stream: Stream) -> dict[Harm, str]:
    """Describe what has gone wrong, apart from a reset that a sender has planned."""
    kinds = {WrongBytesError: Harm.WRONG_BYTES, FalseEndError: Harm.FALSE_END}
    text = "; ".join(f"at its {side}: {error!r}" for side, error in stream.errors.items())
    found = {kinds.get(type(it), Harm.CUT): f"{stream} {text}" for it in stream.errors.values()}
    if _was_reset(stream):
        del found[Harm.CUT]
    return found


def _opening_timeout(stream: Stream, text: str) -> str:
    """Return the fixed time-out of a node that has kept a stream from opening, if any."""
    waited_s = 0 if stream.down.sent_bytes else stream.failed_at - stream.began_at
    if stream.kind == "CONNECT" and "status 504" in text and waited_s >= CONNECT_S:
        return "a destination did not answer for five seconds"
    return SLOW_LOGIN * (stream.kind == "Redis" and LOGIN_S <= waited_s < PATIENCE_S)


class StreamUsers:
    def __init__(self, site: SoakSite, judge: Judge, seed: int) -> None:
        self._site, self._judge, self._seed = site, judge, seed
        self._crowd, self._is_over = site.service.crowd, False
        self._counts: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
        self._resets: dict[str, list[bool]] = defaultdict(list)

    def _seats(self) -> Iterator[tuple[str, bool, Sequence[Child]]]:
        """Yield the proxies of each user. The steady node has its own, so its load is level."""
        steady, *others = self._site.nodes
        for kind, has_tls in product(KINDS, (False, True)):
            for nodes in ([steady], others):
                if kind != "Redis" or has_tls == (steady in nodes):
                    yield kind, has_tls, nodes
            if self._site.control and kind not in ("CONNECT", "Redis"):
                yield kind, has_tls, [self._site.control]

    @contextmanager
    def at_work(self) -> Iterator[None]:
        users = [self._crowd.start(self._fill(*seat)) for seat in self._seats()]
        for kind in ("WebSocket", "TCP"):
            for nodes in (self._site.nodes[:1], self._site.nodes[1:]):
                users.append(self._crowd.start(self._fill(kind, False, nodes, is_brisk=True)))
        yield
        self._is_over = True
        self._crowd.start(self._crowd.finish())
        for user in users:
            user.result()
        for kind in KINDS:
            if not self._counts["meshlb", kind]["complete"]:
                self._judge.defect("all nodes", f"no stream of {kind} was complete")
        for sender, arrivals in self._resets.items():
            if len(arrivals) >= RESETS_MIN and not any(arrivals):
                self._judge.defect("all nodes", f"no reset by {sender} reached the other side")

    async def _fill(
        self, kind: str, has_tls: bool, proxies: Sequence[Child], *, is_brisk: bool = False
    ) -> None:
        chance = Random(f"{self._seed} {kind} {has_tls} {len(proxies)}")
        habits = HABITS | ({Habit.BROKEN: 0} if kind == "Redis" else {})
        habit = Habit.IDLE if len(proxies) == 1 else Habit.SLOW  # A short run has both.
        if is_brisk:
            habit, habits = Habit.BRISK, {Habit.BRISK: 1}
        while not self._is_over:
            proxy = chance.choice([each for each in proxies if each is not self._site.absent])
            lasts_s = IDLE_S if habit is Habit.IDLE else chance.choice(LASTS_S)
            seed, since = chance.random(), self._judge.now()
            stream = Stream(kind, proxy.name, habit, has_tls=has_tls, lasts_s=lasts_s, seed=seed)
            target = self._site.target(proxy, has_tls=has_tls)
            await self._crowd.carry(stream, target, silent_s_max=PATIENCE_S)
            self._record(stream, since)
            (habit,) = chance.choices([*habits], [*habits.values()])
            await asyncio.sleep(chance.random())

    def _record(self, stream: Stream, since: float) -> None:
        counts = self._counts[CONTROL if stream.proxy == CONTROL else "meshlb", stream.kind]
        counts.update(streams=1, kB=(stream.up.received_bytes + stream.down.received_bytes) / 1e3)
        if not stream.errors:
            has_idled = stream.habit is Habit.IDLE and time.monotonic() > stream.began_at + IDLE_S
            counts.update({"complete": 1, "after idling": has_idled})
        if _was_reset(stream):
            counts.update({"resets sent": 1, "resets seen": len(stream.errors) > 1})
            side, tls = next(iter(stream.errors)), " with TLS" * stream.has_tls
            if stream.proxy != CONTROL:
                self._resets[f"a {side} of {stream.kind}{tls}"].append(len(stream.errors) > 1)
        at = since + stream.failed_at - stream.began_at
        since += max(0, stream.progress_at - stream.began_at - UNDER_WAY_S)
        for harm, text in harms_of(stream).items():
            counts[str(harm)] += 1
            if stream.proxy == CONTROL:
                self._judge.events.append((self._judge.now(), f"{CONTROL}: {text}"))
                continue
            incident = Incident(harm, since, at, stream.proxy, text, stream.kind, [stream.backend])
            self._judge.undecided.append(replace(incident, cause=_opening_timeout(stream, text)))

    def table(self) -> Iterator[str]:
        yield " " * 20 + "".join(f"{column:>13}" for column in COLUMNS)
        for (proxy, kind), counts in sorted(self._counts.items()):
            yield f"{proxy:8}{kind:12}" + "".join(f"{counts[it]:>13,.0f}" for it in COLUMNS)
