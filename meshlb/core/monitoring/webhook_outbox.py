"""Decides which starts and ends of findings are posted to a webhook, and by which node.

Suppose three nodes see that a pool is down (a *finding*): the operator should get one alert, even
without a majority. So every node queues a *notice*, and drops it once another node has posted it.
The node with the lowest *ticket* number posts. A node takes the highest number when it starts and
when a post fails, so the role stays with a node that reaches the receiver.

`Outbox.observe` compares the current findings with their latest notices, and queues a start or an
end once the difference has lasted long enough. A finding that gets worse or better has another
start. The posting node (the *sender*) takes notices from `due` and `bundle`, and reports the result
to `note_posted` or `note_failure`.
"""

import json
import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

LISTEN_S: Final = 3.0
"""How long a node that starts learns what the others have posted, before it takes a ticket."""

ANNOUNCE_S: Final = 1.0
"""How long a node waits to post after its first ticket, as others may have taken the same one."""

RECOVER_S: Final = 30.0
"""How long after its start a node posts no end of a finding that it has yet to detect again."""

END_AFTER_S: Final = 9.0
"""How long a finding must be gone to end, unless it flaps."""

SETTLE_S: Final = 900.0
"""A finding that returns within this time is flapping. A finding that has been better for this long
is posted again, so that a later worsening can be posted too."""

HOLD_FACTOR: Final = 4
HOLD_S_MIN: Final = 180
HOLD_S_MAX: Final = 1_800
"""A flapping finding ends once it is gone `HOLD_FACTOR` times its last absence, within limits."""

STANDBY_S: Final = 60.0
"""How long a node keeps a notice that a working sender has not posted."""

RETRY_S_MAX: Final = 30.0
"""The longest pause after a failed post; it doubles from one second."""

PAUSE_S_MAX: Final = RETRY_S_MAX
"""The longest pause that a receiver can ask for. An early attempt costs one more refusal, while a
wrong `Retry-After` would silence all alarms."""

BUNDLE_MAX: Final = 100
"""The most notices in one message; further ones go into the next."""

QUEUED_MAX: Final = 1_000
"""The most notices that wait. Further findings are queued once there is room, if they last."""

REJECTIONS_MAX: Final = 10
"""How often the receiver may reject a notice whose finding has ended; it would fill the queue."""

DEFERRED_S: Final = (5, 60, 300, 600, 1_200, 1_800)
"""The pauses before the attempts to mail a deferred recipient; greylisting takes minutes."""

ENDED_MAX: Final = 1_000
"""The most ended findings that are remembered, for members that have missed their ends."""


class Course(NamedTuple):
    """The trend of an incident. It travels within a notice's JSON, which all releases pass on."""

    extent: int = 1
    """A figure that grows when the finding gets worse at the same severity."""
    trend: int = 0
    """1 if it is worse than in the previous start of this incident, and -1 if it is better."""
    hold_s: int = 0
    """How long it must be gone to end, if it flaps."""


class Notice(NamedTuple):
    """The start or the end of a finding."""

    id: str
    is_start: bool
    is_error: bool
    nodes: tuple[str, ...]
    finding: str
    """The finding as JSON."""
    serial: int = 0
    """Its position among the posted notices of this finding, from 1."""

    @property
    def course(self) -> Course:
        """The course of its incident; releases up to 0.4.1 record none."""
        return Course(*json.loads(self.finding).get("course", ())[: len(Course._fields)])

    def with_course(self, course: Course) -> "Notice":
        fields = json.loads(self.finding) | {"course": course}
        return self._replace(finding=json.dumps(fields, ensure_ascii=False))


class PostFailure(NamedTuple):
    """Why a message was not delivered."""

    reason: str
    is_rejected: bool = False
    """Whether the receiver objects to the content."""
    is_partial: bool = False
    """Whether some recipients have got it, so that it must not be sent again."""
    deferred: tuple[str, ...] = ()
    """The recipients that the mail relay has refused temporarily."""
    pause_s: float = 0.0
    """The pause that the receiver asks for."""


class SenderState(NamedTuple):
    """A node's position in the queue of senders; the ticket 0 means that it does not post."""

    ticket: int = 0
    failures: int = 0


class Schedule:
    """When the sender repeats a message that is not queued, such as the heartbeat."""

    def __init__(self) -> None:
        self._tried_at = -math.inf
        self._failures = 0
        self._reason = ""

    def due_at(self, every_s: float) -> float:
        return self._tried_at + (min(every_s, RETRY_S_MAX) if self._failures else every_s)

    def note(self, failure: PostFailure | None, now: float) -> None:
        """Record the result of an attempt."""
        self._failures = self._recent_failures(now) + 1 if failure else 0
        self._tried_at = now
        self._reason = failure.reason if failure else ""

    def failure(self, now: float) -> str:
        """Return the reason after a second failure, when all nodes have had a turn; else empty."""
        return self._reason if self._recent_failures(now) > 1 else ""

    def _recent_failures(self, now: float) -> int:
        return self._failures if now - self._tried_at < 3 * RETRY_S_MAX else 0


class DeferredMail(NamedTuple):
    """A posted notice that some recipients have yet to get."""

    due_at: float
    notice: Notice
    recipients: tuple[str, ...]
    attempts: int


class Outbox:
    """The notices that the cluster has posted, and those that wait at this node."""

    def __init__(self, me: str, now: float, queued: Iterable[Notice] = ()) -> None:
        self._me = me
        self._started_at = now
        self._retry_at = -math.inf
        self._announced_at = now
        self._paused_until = -math.inf
        self.state = SenderState()
        self.observe_at = now + LISTEN_S
        """When to call `observe`: a finding's delay, or the wait for a ticket, ends then."""
        self.peers: dict[str, SenderState] = {}
        self.posted: dict[str, Notice] = {}
        self.queue = [(each, now) for each in queued]
        """The notices that wait, each with the time at which it was queued."""
        self._differs_since: dict[tuple[str, bool, int], float] = {}
        """When each change that is not queued yet was first seen, by (id, is_start, trend)."""
        self._last_found_at: dict[str, float] = {}
        self.deferred: dict[str, DeferredMail] = {}
        self._seen: set[str] = set()
        """The findings that this node has detected during its first `RECOVER_S`."""
        self._rejections: dict[str, int] = {}

    def observe(
        self, found: Mapping[Notice, float], muted: Collection[str], now: float, *, is_cut_off: bool
    ) -> None:
        """Queue what has changed; `found` has the delay of each finding that is not muted.

        `is_cut_off` means that this node is in a minority. It then reports no improvement, and ends
        only the findings that are about itself alone.
        """
        if not self.state.ticket and now - self._started_at >= LISTEN_S:
            self._go_last(failures=0)
            self._announced_at = now + ANNOUNCE_S if self.peers else now
        if not self.is_sender and not any(s.failures for s in (self.state, *self.peers.values())):
            stale = {each.id for each, at in self.queue if now - at > STANDBY_S}
            self.queue = [row for row in self.queue if row[0].id not in stale]
        self.queue = [row for row in self.queue if row[0].id not in muted]
        waiting = {each.id for each, _ in self.queue}
        self._rejections = {each: n for each, n in self._rejections.items() if each in waiting}
        latest = self.latest()
        changes = dict(self._starts(found, latest, now, is_cut_off=is_cut_off))
        present = {*muted, *(each.id for each in found)}
        self._last_found_at = {
            each: at for each, at in self._last_found_at.items() if now - at <= SETTLE_S
        } | {each: now for each in present if each in latest and latest[each].is_start}
        is_recovering = now - self._started_at < RECOVER_S
        self._seen = self._seen | present if is_recovering else set()
        for each in latest.values():
            is_unknown = (is_recovering and each.id not in self._seen) or (
                is_cut_off and each.nodes != (self._me,)
            )
            if each.is_start and each.id not in present and not is_unknown:
                changes[each._replace(is_start=False)] = each.course.hold_s or END_AFTER_S
        before = self._differs_since
        self._differs_since = {}
        self.observe_at = math.inf if self.state.ticket else self._started_at + LISTEN_S
        for each, delay_s in changes.items():
            change = each.id, each.is_start, each.course.trend
            since = before.get(change, now)
            if now - since >= delay_s and len(self.queue) < QUEUED_MAX:
                self.queue.append((each, now))
                if each.is_start:
                    self._last_found_at[each.id] = now
            else:
                self._differs_since[change] = since
                if each.is_start and now - since < delay_s:
                    self.observe_at = min(self.observe_at, since + delay_s)

    def latest(self) -> dict[str, Notice]:
        """Return the last notice of each finding, whether it is posted or waits."""
        return self.posted | {each.id: each for each, _ in self.queue}

    def _starts(
        self,
        found: Mapping[Notice, float],
        latest: Mapping[str, Notice],
        now: float,
        *,
        is_cut_off: bool,
    ) -> Iterator[tuple[Notice, float]]:
        """Yield the findings that are new, back, worse or better, each with its delay."""
        for each, delay_s in found.items():
            last = latest.get(each.id)
            if last is not None and last.is_start:
                trend = _trend(each, last)
                if trend > 0 or (trend < 0 and not is_cut_off):
                    course = Course(each.course.extent, trend, last.course.hold_s)
                    yield each.with_course(course), delay_s if trend > 0 else SETTLE_S
            elif last and (gone_s := now - self._last_found_at.get(each.id, -math.inf)) <= SETTLE_S:
                hold_s = min(max(round(HOLD_FACTOR * gone_s), HOLD_S_MIN), HOLD_S_MAX)
                yield each.with_course(each.course._replace(hold_s=hold_s)), delay_s
            else:
                yield each, delay_s

    @property
    def is_sender(self) -> bool:
        """Whether it is this node's turn to post."""
        others = ((each.ticket, name) for name, each in self.peers.items() if each.ticket)
        return bool(self.state.ticket) and all((self.state.ticket, self._me) < it for it in others)

    @property
    def may_post_at(self) -> float:
        """The time from which this node may post; infinity unless it is the sender."""
        at = max(self._retry_at, self._announced_at, self._paused_until)
        return at if self.is_sender else math.inf

    def due(self, now: float) -> Notice | None:
        """Return the notice to post now; report the result to `note_posted` or `note_failure`."""
        if self.is_paused and now >= self._paused_until:
            self.end_pause()
            self.pass_turn()
        self.queue.sort(key=lambda row: self._rejections.get(row[0].id, 0))
        while self.queue and now >= self.may_post_at:
            if notice := self._numbered(self.queue[0][0]):
                return notice
            del self.queue[0]
        return None

    def bundle(self, due: Notice) -> list[Notice]:
        """Return `due`, and the notices that can share its message: all starts, or all ends."""
        if due.id in self._rejections:
            return [due]
        firsts: dict[str, Notice] = {}
        for each, _ in self.queue:
            if each.id not in self._rejections:
                firsts.setdefault(each.id, each)
        alike = [each for each in firsts.values() if each.is_start == due.is_start]
        return [*filter(None, map(self._numbered, alike[:BUNDLE_MAX]))]

    def _numbered(self, notice: Notice) -> Notice | None:
        """Return a queued notice with its serial; None if it says nothing new."""
        last = self.posted.get(notice.id)
        serial = last.serial + 1 if last else 1
        return notice._replace(serial=serial) if _is_news(notice, last) else None

    def note_posted(self, notice: Notice) -> None:
        """Record that the receiver has accepted a notice, from this node or another."""
        last = self.posted.get(notice.id)
        if last and (last.serial, last.is_start) >= (notice.serial, notice.is_start):
            return
        self._rejections.pop(notice.id, None)
        self.deferred.pop(notice.id, None)  # It must not arrive after this one.
        self.posted.pop(notice.id, None)
        self.posted[notice.id] = notice
        self.note_success()
        rows = [row for row in self.queue if row[0].id == notice.id]
        for number, row in enumerate(rows, last.serial + 1 if last else 1):
            # The sender may have seen in one step what got worse here in several.
            if number > notice.serial and _is_news(row[0], notice):
                break
            self.queue.remove(row)
        if len(self.posted) > ENDED_MAX:
            for ended in [each for each in self.posted.values() if not each.is_start][:-ENDED_MAX]:
                del self.posted[ended.id]

    def defer(self, notice: Notice, to: tuple[str, ...], now: float, attempts: int = 0) -> bool:
        """Plan to mail a posted notice again, unless it is outdated; return False to give up."""
        if not to or attempts >= len(DEFERRED_S) or len(self.deferred) >= QUEUED_MAX:
            return False
        if self.posted.get(notice.id) == notice:
            self.deferred[notice.id] = DeferredMail(
                now + DEFERRED_S[attempts], notice, to, attempts + 1
            )
        return True

    def note_success(self) -> None:
        """End the pause after a failure."""
        self.state = SenderState(self.state.ticket)
        self._retry_at = -math.inf

    def note_failure(
        self, notice: Notice, now: float, *bundled: Notice, is_rejected: bool = False
    ) -> None:
        """Pass the turn on. If the receiver rejects the content, other findings go first."""
        self._retry_at = now + min(RETRY_S_MAX, 2 ** min(self.state.failures, 16))
        self.state = SenderState(self.state.ticket, self.state.failures + 1)
        self.pass_turn()
        for each in (notice, *bundled) if is_rejected else ():
            self._rejections[each.id] = self._rejections.get(each.id, 0) + 1

    def pause(self, pause_s: float, now: float) -> None:
        """Post nothing for so long. This node keeps the turn until then, so the others wait too."""
        self._paused_until = now + min(pause_s, PAUSE_S_MAX)

    @property
    def is_paused(self) -> bool:
        """Whether `due` has yet to end a pause."""
        return self._paused_until > -math.inf

    def note_delay(self) -> None:
        """Count a long wait as a failure, so that the others keep their notices; keep the turn."""
        self.state = SenderState(self.state.ticket, self.state.failures or 1)

    def end_pause(self) -> None:
        """Forget the pause that a receiver has asked for."""
        self._paused_until = -math.inf

    def pass_turn(self) -> None:
        """Let the next node try; during a pause, `due` does that at its end."""
        if self.state.ticket and not self.is_paused:
            self._go_last(self.state.failures)

    def is_hopeless(self, notice: Notice) -> bool:
        """Return whether to give a notice up, by treating it as posted."""
        has_ended = any(each.id == notice.id and not each.is_start for each, _ in self.queue)
        return has_ended and self._rejections.get(notice.id, 0) >= REJECTIONS_MAX

    def withdraw(self) -> None:
        """Stop posting, until the next `observe`."""
        self.state = SenderState()
        self.queue = []
        self._differs_since = {}
        self.deferred.clear()

    def _go_last(self, failures: int) -> None:
        last = max(each.ticket for each in (self.state, *self.peers.values()))
        self.state = SenderState(last + 1, failures)


def _is_news(notice: Notice, last: Notice | None) -> bool:
    if last is None or not last.is_start:
        return notice.is_start
    return not notice.is_start or _trend(notice, last) == (notice.course.trend or 1)


def _trend(start: Notice, last: Notice) -> int:
    """Return 1 if `start` is worse than `last`, -1 if better, else 0; severity decides first."""
    has_extents = all("course" in json.loads(each.finding) for each in (start, last))
    new, old = ((each.is_error, each.course.extent if has_extents else 0) for each in (start, last))
    return (new > old) - (new < old)
