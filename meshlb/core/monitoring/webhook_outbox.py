"""Decides which alerts are posted to a webhook or mailed, and by which node.

A finding is something that is wrong, as `meshlb status` reports it. A `Notice` announces its start
or its end, like a firing or a resolved alert in Alertmanager.

Suppose three nodes find that a pool is down: the operator should get one alert, even if the cluster
has no majority. So every node queues a notice, and drops it once another node has posted it. The
nodes line up by ticket numbers, and the node with the lowest one is the sender, which posts. A node
goes to the end of the line when it starts and when a post fails, so the role stays with a node that
reaches the receiver.

`Outbox.observe` compares the current findings with their latest notices, and queues a start or an
end once the difference has lasted long enough. A finding that gets worse or better has another
start notice. The sender takes notices from `next_notice` and `bundle`, and reports the result to
`note_posted` or `note_failure`.
"""

import json
import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

STARTUP_LISTEN_S: Final = 3.0
"""How long a starting node learns what the others have posted, before it takes a ticket."""

TICKET_SETTLE_S: Final = 1.0
"""How long a node waits to post after its first ticket, as others may have taken the same one."""

REDETECT_S: Final = 30.0
"""How long a starting node gets to detect open findings again, before it posts their ends."""

END_AFTER_S: Final = 9.0
"""How long a finding must be absent before its end is queued, unless it flaps."""

FLAP_WINDOW_S: Final = 900.0
"""A finding that returns within this time is flapping.

Also, a finding that has been better for this long is posted again, so that a later worsening can be
posted too.
"""

HOLD_FACTOR: Final = 4
HOLD_S_MIN: Final = 180
HOLD_S_MAX: Final = 1_800
"""The hold-down time of a flapping finding, for which it must be absent to end.

It is `HOLD_FACTOR` times the finding's last absence, within these limits.
"""

STANDBY_S: Final = 60.0
"""How long a node that is not the sender keeps a notice, as long as no node has failed to post."""

RETRY_S_MAX: Final = 30.0
"""The longest back-off after a failed post; it doubles from one second."""

PAUSE_S_MAX: Final = RETRY_S_MAX
"""The longest `Retry-After` of a receiver that is honoured.

An early attempt costs only one more refusal, while a wrong `Retry-After` would silence all alarms.
"""

BUNDLE_MAX: Final = 100
"""The most notices in one message; further ones go into the next."""

QUEUED_MAX: Final = 1_000
"""The most notices that wait. A further finding is queued later, if it is still present then."""

REJECTIONS_MAX: Final = 10
"""The rejections after which a notice is given up if its finding has ended, to free the queue."""

DEFERRED_RETRY_S: Final = (5, 60, 300, 600, 1_200, 1_800)
"""The pauses before the attempts to mail a deferred recipient; greylisting takes minutes."""

ENDED_MAX: Final = 1_000
"""The most ended findings that are remembered, for members that have missed their ends."""


class Course(NamedTuple):
    """How a finding has developed since its previous notice.

    This travels within the JSON of `Notice.finding`, which all releases pass on unchanged.
    """

    extent: int = 1
    """A figure that grows when the finding gets worse at the same severity."""
    trend: int = 0
    """1 if the finding is worse than in its previous start notice, -1 if better, otherwise 0."""
    hold_s: int = 0
    """How long the finding must be absent to end, if it flaps; 0 if it does not."""


class Notice(NamedTuple):
    """A message about the start or the end of a finding."""

    id: str
    """The id of the finding."""
    is_start: bool
    is_error: bool
    """Whether the finding's severity is error, and not warning."""
    nodes: tuple[str, ...]
    """The nodes that see the finding."""
    finding: str
    """The finding as JSON."""
    serial: int = 0
    """Its position among the posted notices of this finding, from 1; set when it is posted."""

    @property
    def course(self) -> Course:
        """How the finding has developed; the defaults for a notice of a release up to 0.4.1."""
        return Course(*json.loads(self.finding).get("course", ())[: len(Course._fields)])

    def with_course(self, course: Course) -> Notice:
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
    """A node's position in the line of senders, and its consecutive failures to post.

    The lowest ticket posts; the ticket 0 means that the node is not in the line.
    """

    ticket: int = 0
    failures: int = 0


class Schedule:
    """The timer of a periodic message that is not queued, such as the heartbeat."""

    def __init__(self) -> None:
        self._tried_at = -math.inf
        self._failures = 0
        self._reason = ""

    def due_at(self, every_s: float) -> float:
        """Return when to send next: after `every_s`, or possibly sooner after a failure."""
        return self._tried_at + (min(every_s, RETRY_S_MAX) if self._failures else every_s)

    def note(self, failure: PostFailure | None, now: float) -> None:
        """Record the result of an attempt; `failure` is None after a success."""
        self._failures = self._recent_failures(now) + 1 if failure else 0
        self._tried_at = now
        self._reason = failure.reason if failure else ""

    def failure(self, now: float) -> str:
        """Return why the message fails; empty unless it has failed twice in a row.

        After a first failure the other nodes get their turn, and one of them may succeed.
        """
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
    """The notices that the cluster has posted, and those that wait to be posted at this node."""

    def __init__(self, me: str, now: float, queued: Iterable[Notice] = ()) -> None:
        """Start at the node named `me`, with the notices in `queued` already waiting."""
        self._me = me
        self._started_at = now
        self._retry_at = -math.inf
        self._ticket_settles_at = now
        """The end of the wait after this node's first ticket; see `TICKET_SETTLE_S`."""
        self._paused_until = -math.inf
        self.state = SenderState()
        self.observe_at = now + STARTUP_LISTEN_S
        """When to call `observe` next: a finding's delay, or the wait for a ticket, ends then."""
        self.peers: dict[str, SenderState] = {}
        """The tickets and failures of the other nodes, by name."""
        self.posted: dict[str, Notice] = {}
        """The latest posted notice of each finding, by its id."""
        self.queue = [(notice, now) for notice in queued]
        """The notices that wait, each with the time at which it was queued."""
        self._differs_since: dict[tuple[str, bool, int], float] = {}
        """When each change that is not queued yet was first seen, by (id, is_start, trend)."""
        self._last_found_at: dict[str, float] = {}
        """When each finding with a start notice was last present, to detect flapping."""
        self.deferred: dict[str, DeferredMail] = {}
        """The mails to send again to recipients that the relay has put off, by the finding's id."""
        self._seen: set[str] = set()
        """The findings that this node has detected during its first `REDETECT_S`."""
        self._rejections: dict[str, int] = {}
        """How often the receiver has rejected the queued notices of each finding."""

    def observe(
        self, found: Mapping[Notice, float], muted: Collection[str], now: float, *, is_cut_off: bool
    ) -> None:
        """Compare the current findings with their latest notices, and queue what has changed.

        Args:
            found: a start notice for each finding that is not muted, with the time for which the
                finding has to last before it is posted.
            muted: the ids of the findings for which neither a start nor an end is posted.
            is_cut_off: whether this node is in a minority. It then reports no improvement, and ends
                only the findings that are about itself alone.
        """
        if not self.state.ticket and now - self._started_at >= STARTUP_LISTEN_S:
            self._take_last_ticket(failures=0)
            self._ticket_settles_at = now + TICKET_SETTLE_S if self.peers else now

        # Drop the queued notices that are no longer this node's to post.
        if not self.is_sender and not any(
            state.failures for state in (self.state, *self.peers.values())
        ):
            stale = {notice.id for notice, queued_at in self.queue if now - queued_at > STANDBY_S}
            self.queue = [row for row in self.queue if row[0].id not in stale]
        self.queue = [row for row in self.queue if row[0].id not in muted]
        queued_ids = {notice.id for notice, _ in self.queue}
        self._rejections = {
            id_: count for id_, count in self._rejections.items() if id_ in queued_ids
        }

        # Collect the starts and ends that are due to be posted, each with its delay.
        latest = self.latest()
        changes = dict(self._start_notices(found, latest, now, is_cut_off=is_cut_off))
        present_ids = {*muted, *(notice.id for notice in found)}
        self._last_found_at = {
            id_: at for id_, at in self._last_found_at.items() if now - at <= FLAP_WINDOW_S
        } | {id_: now for id_ in present_ids if id_ in latest and latest[id_].is_start}
        is_recovering = now - self._started_at < REDETECT_S
        self._seen = self._seen | present_ids if is_recovering else set()
        for notice in latest.values():
            # A node that has just started, or is cut off, may merely be unable to see the finding.
            is_unknown = (is_recovering and notice.id not in self._seen) or (
                is_cut_off and notice.nodes != (self._me,)
            )
            if notice.is_start and notice.id not in present_ids and not is_unknown:
                changes[notice._replace(is_start=False)] = notice.course.hold_s or END_AFTER_S

        # Queue the changes that have lasted for their delay, and keep timing the others.
        first_seen_at = self._differs_since
        self._differs_since = {}
        self.observe_at = math.inf if self.state.ticket else self._started_at + STARTUP_LISTEN_S
        for notice, delay_s in changes.items():
            change = notice.id, notice.is_start, notice.course.trend
            since = first_seen_at.get(change, now)
            if now - since >= delay_s and len(self.queue) < QUEUED_MAX:
                self.queue.append((notice, now))
                if notice.is_start:
                    self._last_found_at[notice.id] = now
            else:
                self._differs_since[change] = since
                if notice.is_start and now - since < delay_s:
                    self.observe_at = min(self.observe_at, since + delay_s)

    def latest(self) -> dict[str, Notice]:
        """Return the last notice of each finding, whether it is posted or waits."""
        return self.posted | {notice.id: notice for notice, _ in self.queue}

    def _start_notices(
        self,
        found: Mapping[Notice, float],
        latest: Mapping[str, Notice],
        now: float,
        *,
        is_cut_off: bool,
    ) -> Iterator[tuple[Notice, float]]:
        """Yield (start notice, delay) for each finding that is new, back, worse or better."""
        for notice, delay_s in found.items():
            last = latest.get(notice.id)
            if last is not None and last.is_start:
                trend = _trend(notice, last)
                if trend > 0 or (trend < 0 and not is_cut_off):
                    course = Course(notice.course.extent, trend, last.course.hold_s)
                    yield notice.with_course(course), delay_s if trend > 0 else FLAP_WINDOW_S
            elif (
                last
                and (gone_s := now - self._last_found_at.get(notice.id, -math.inf)) <= FLAP_WINDOW_S
            ):
                # The finding is back soon after its end, so it flaps: hold it open for longer.
                hold_s = min(max(round(HOLD_FACTOR * gone_s), HOLD_S_MIN), HOLD_S_MAX)
                yield notice.with_course(notice.course._replace(hold_s=hold_s)), delay_s
            else:
                yield notice, delay_s

    @property
    def is_sender(self) -> bool:
        """Whether it is this node's turn to post."""
        others = ((peer.ticket, name) for name, peer in self.peers.items() if peer.ticket)
        # Between equal tickets, the lower name wins.
        return bool(self.state.ticket) and all(
            (self.state.ticket, self._me) < other for other in others
        )

    @property
    def may_post_at(self) -> float:
        """The time from which this node may post; infinity unless it is the sender."""
        earliest = max(self._retry_at, self._ticket_settles_at, self._paused_until)
        return earliest if self.is_sender else math.inf

    def next_notice(self, now: float) -> Notice | None:
        """Return the notice to post now, or None.

        The caller reports the result of the post to `note_posted` or `note_failure`.
        """
        if self.is_paused and now >= self._paused_until:
            self.end_pause()
            self.pass_turn()
        # Rejected notices go last, so that they do not block the others.
        self.queue.sort(key=lambda row: self._rejections.get(row[0].id, 0))
        while self.queue and now >= self.may_post_at:
            if notice := self._with_serial(self.queue[0][0]):
                return notice
            del self.queue[0]  # The receiver already has what this notice says.
        return None

    def bundle(self, due: Notice) -> list[Notice]:
        """Return `due`, and the notices that can share its message: all starts, or all ends."""
        if due.id in self._rejections:
            # Retry a rejected notice alone, so that it cannot get others rejected with it.
            return [due]
        first_by_finding: dict[str, Notice] = {}
        for notice, _ in self.queue:
            if notice.id not in self._rejections:
                first_by_finding.setdefault(notice.id, notice)
        same_kind = [
            notice for notice in first_by_finding.values() if notice.is_start == due.is_start
        ]
        return [*filter(None, map(self._with_serial, same_kind[:BUNDLE_MAX]))]

    def _with_serial(self, notice: Notice) -> Notice | None:
        """Return a queued notice with its serial; None if it adds nothing to the posted one."""
        last = self.posted.get(notice.id)
        serial = last.serial + 1 if last else 1
        return notice._replace(serial=serial) if _is_news(notice, last) else None

    def note_posted(self, notice: Notice) -> None:
        """Record that the receiver has accepted a notice, from this node or another."""
        last = self.posted.get(notice.id)
        if last and (last.serial, last.is_start) >= (notice.serial, notice.is_start):
            return  # This notice, or a later one, is already known to be posted.

        self._rejections.pop(notice.id, None)
        self.deferred.pop(notice.id, None)  # A deferred mail must not arrive after this notice.
        # Removing the key first keeps `posted` in the order of posting, for the eviction below.
        self.posted.pop(notice.id, None)
        self.posted[notice.id] = notice
        self.note_success()

        # Drop this node's own queued notices of the finding, as far as the posted one covers them.
        rows = [row for row in self.queue if row[0].id == notice.id]
        for serial, row in enumerate(rows, last.serial + 1 if last else 1):
            # The sender may have reported in one notice what got worse here in several.
            if serial > notice.serial and _is_news(row[0], notice):
                break
            self.queue.remove(row)

        if len(self.posted) > ENDED_MAX:
            for ended in [posted for posted in self.posted.values() if not posted.is_start][
                :-ENDED_MAX
            ]:
                del self.posted[ended.id]

    def defer(self, notice: Notice, to: tuple[str, ...], now: float, attempts: int = 0) -> bool:
        """Schedule another mail of a posted notice to the recipients `to`, unless it is outdated.

        Return False if the mail is given up.
        """
        if not to or attempts >= len(DEFERRED_RETRY_S) or len(self.deferred) >= QUEUED_MAX:
            return False
        if self.posted.get(notice.id) == notice:
            self.deferred[notice.id] = DeferredMail(
                now + DEFERRED_RETRY_S[attempts], notice, to, attempts + 1
            )
        return True

    def note_success(self) -> None:
        """Reset this node's count of failures, and end its back-off."""
        self.state = SenderState(self.state.ticket)
        self._retry_at = -math.inf

    def note_failure(
        self, notice: Notice, now: float, *bundled: Notice, is_rejected: bool = False
    ) -> None:
        """Back off after a failed post, and let the next node try.

        `bundled` are the other notices of the same message. If the receiver has rejected its
        content (`is_rejected`), the notices of other findings go first from now on.
        """
        self._retry_at = now + min(RETRY_S_MAX, 2 ** min(self.state.failures, 16))
        self.state = SenderState(self.state.ticket, self.state.failures + 1)
        self.pass_turn()
        if is_rejected:
            for rejected in (notice, *bundled):
                self._rejections[rejected.id] = self._rejections.get(rejected.id, 0) + 1

    def pause(self, pause_s: float, now: float) -> None:
        """Post nothing for `pause_s`, as the receiver has asked.

        This node remains the sender until then, so the other nodes wait too.
        """
        self._paused_until = now + min(pause_s, PAUSE_S_MAX)

    @property
    def is_paused(self) -> bool:
        """Whether `next_notice` has yet to end a pause."""
        return self._paused_until > -math.inf

    def note_delay(self) -> None:
        """Count a slow or paused post as a failure, but remain the sender.

        The other nodes then keep their notices beyond `STANDBY_S`.
        """
        self.state = SenderState(self.state.ticket, self.state.failures or 1)

    def end_pause(self) -> None:
        """Forget the pause that a receiver has asked for."""
        self._paused_until = -math.inf

    def pass_turn(self) -> None:
        """Let the next node try; during a pause, `next_notice` does that at its end."""
        if self.state.ticket and not self.is_paused:
            self._take_last_ticket(self.state.failures)

    def should_give_up(self, notice: Notice) -> bool:
        """Return whether the caller should give a notice up, by treating it as posted."""
        has_ended = any(queued.id == notice.id and not queued.is_start for queued, _ in self.queue)
        return has_ended and self._rejections.get(notice.id, 0) >= REJECTIONS_MAX

    def withdraw(self) -> None:
        """Leave the line of senders and drop all queued notices, until the next `observe`."""
        self.state = SenderState()
        self.queue = []
        self._differs_since = {}
        self.deferred.clear()

    def _take_last_ticket(self, failures: int) -> None:
        """Take a ticket behind those of all other nodes."""
        highest = max(state.ticket for state in (self.state, *self.peers.values()))
        self.state = SenderState(highest + 1, failures)


def _is_news(notice: Notice, last: Notice | None) -> bool:
    """Return whether `notice` adds anything to `last`, its finding's latest posted notice."""
    if last is None or not last.is_start:
        return notice.is_start
    # After a start, another start is news only if the finding has really changed in the direction
    # that the notice states. One that states none has to be worse.
    return not notice.is_start or _trend(notice, last) == (notice.course.trend or 1)


def _trend(start: Notice, last: Notice) -> int:
    """Return 1 if `start` is worse than `last`, -1 if better, else 0; severity decides first."""
    # Notices of releases up to 0.4.1 have no course, and so no extent to compare.
    has_extents = all("course" in json.loads(notice.finding) for notice in (start, last))
    new, old = (
        (notice.is_error, notice.course.extent if has_extents else 0) for notice in (start, last)
    )
    return (new > old) - (new < old)
