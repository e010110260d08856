"""Posts the cluster's findings and its heartbeat, as `core.monitoring.webhook_outbox` decides.

All nodes know the same findings, but an operator wants each *notice* (a finding's start or end)
only once. So nodes tell each other what they have posted, and keep that in a file across restarts.

A *finding* is a problem that the cluster has detected, such as a pool without backends. `_observe`
queues its notices in the `Outbox`, which also picks the one node that posts. `_post_when_due` sends
them by HTTP or mail, and `_announce` tells the peers. The same loop sends the heartbeat, *renews*
open alerts at Alertmanager, and retries *deferred* mail, which a relay has refused temporarily for
some recipients.

Spec: protocol/spec/broadcast.md, B72.
"""

import contextlib
import math
from collections.abc import Callable
from functools import partial
from typing import (
    Any,
    Final,
    NamedTuple,
    TypedDict,
)

import structlog
import trio

from meshlb.cluster.mesh import Mesh
from meshlb.config.schema.webhook import WebhookSettings
from meshlb.core.monitoring.webhook_outbox import Notice, Outbox, PostFailure, Schedule, SenderState
from meshlb.errors import AdminError
from meshlb.logs.bugs import report_bug
from meshlb.model import NodeName
from meshlb.monitoring.findings.cluster_findings import PASSING_KINDS, PASSING_S, ClusterFindings
from meshlb.monitoring.findings.dead_backends import summed_up
from meshlb.monitoring.findings.earlier_releases import still_open, unless_posted
from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, FindingType
from meshlb.monitoring.history_files import HistoryFile
from meshlb.monitoring.messages.formats import BUNDLE_BYTES_MAX, body_of, firing_alerts, fitting
from meshlb.monitoring.messages.webhook_messages import (
    Source,
    joined,
    message_of,
    sign_of_life,
    start_of,
)
from meshlb.net import alarms
from meshlb.node.config.reloading import Reloader
from meshlb.wire.topics import Topic

POST_S_MAX: Final = 15.0
"""How long a post may take in all, also if the receiver answers byte by byte."""

MAIL_S_MAX: Final = 900.0
TEST_MAIL_S_MAX: Final = 120.0
"""Time-outs of a mail, which a relay may scan before it confirms it, and of a test mail."""

SLOW_S: Final = 45.0
"""A slower mail is reported as failing, in time for the other nodes to keep their queued copies."""

THREADS_MAX: Final = 4
"""The most threads for posts, including those that still hang after their time-out."""

FAILING_S: Final = 9.0
"""How long posts must keep failing, with no node succeeding, before that is a finding."""

NEWS_EVERY_S: Final = 1.0
"""How often a node with a webhook looks for new findings in the reports that it has."""

POLL_S: Final = 0.5
"""How often a node with waiting notices looks whether it may post."""

RENEW_EVERY_S: Final = 15.0
"""How often Alertmanager gets the open alerts again; they expire, and its restart loses them."""

PING_EVERY_S: Final = 60.0
"""How often `heartbeat_url` is requested, unless `heartbeat` is set."""


class DeliveredTest(TypedDict):
    """A test message that the receiver has accepted from `node`."""

    node: str
    delivered: bool


class WebhookNews(NamedTuple):
    """A node's sender state and posted notices; `wants_all` asks the peers for all of theirs."""

    state: SenderState
    wants_all: bool
    posted: tuple[Notice, ...]


WEBHOOK: Final = Topic("webhook", WebhookNews, in_lockdown=True)

UNDELIVERED: Final = FindingType(
    "webhook", WARNING, "Findings cannot be posted to the webhook", detail="{reason}"
)

log = structlog.get_logger()


class Webhook:
    """Posts findings from this node, and coordinates with the other nodes to avoid duplicates."""

    def __init__(
        self,
        mesh: Mesh,
        reloader: Reloader,
        cluster_findings: ClusterFindings,
        file: HistoryFile,
        saved: list[Any],
    ) -> None:
        """Continue with the `saved` rows of `file`."""
        self._mesh = mesh
        self._reloader = reloader
        self._cluster_findings = cluster_findings
        self._file = file
        cluster = reloader.settings.cluster.name if reloader.settings.cluster else None
        self._source = Source(cluster, self._mesh.name)
        self._outbox = Outbox(mesh.name, trio.current_time())
        self._restore(saved)
        self._wake = trio.Event()
        self._threads = trio.CapacityLimiter(THREADS_MAX)
        self._ping_threads = trio.CapacityLimiter(THREADS_MAX)
        self._test_threads = trio.CapacityLimiter(THREADS_MAX)
        self._is_mail = False
        self._posting = trio.CancelScope()
        self._posting_since = math.inf
        self._heartbeat = Schedule()
        self._renewal = Schedule()
        self._muted: set[str] = set()
        self._announced = SenderState()
        self._observed: set[str] = set()
        self._checked: WebhookSettings | None = None
        """The settings that were last validated; `_unusable` says what is wrong with them."""
        self._unusable = ""
        self._failure = ""
        self._failing_since = math.inf
        self._mesh.broadcasts.handle(WEBHOOK, self._receive, gone=self._lose)
        self._mesh.best_effort.watch(opened=self._send_all, closed=self._lose)
        cluster_findings.subscribe(self._observe)

    @property
    def _settings(self) -> WebhookSettings | None:
        return self._reloader.settings.webhook

    def findings(self) -> list[Finding]:
        """Return a finding if the settings cannot be used, or notices are not delivered."""
        reason = self._delivery_failure()
        if not reason and (failure := self._heartbeat.failure(trio.current_time())):
            reason = f"the heartbeat fails: {failure}"
        if self._settings is None or not reason:
            return []
        return [UNDELIVERED(reason=reason)]

    def _delivery_failure(self) -> str:
        now = trio.current_time()
        is_stuck = self._outbox.state.failures and self._outbox.queue
        is_failing = is_stuck and now - self._failing_since >= FAILING_S
        return self._unusable or (self._failure if is_failing else self._renewal.failure(now))

    async def test(self) -> DeliveredTest:
        """Post a test message from this node; raise an `AdminError` unless it is accepted."""
        name = self._mesh.name
        if self._settings is None:
            raise AdminError(409, "no_webhook", f"node {name} has no webhook; set `webhook.url`")
        message = sign_of_life("test", self._source)
        body = body_of(self._settings.format, message)
        send = partial(self._send, self._settings, body, message.text, ())
        limit = trio.move_on_after(TEST_MAIL_S_MAX if self._is_mail else POST_S_MAX)
        if failure := await _in_thread(send, self._test_threads, limit):
            raise AdminError(409, "webhook_failed", f"the test message failed: {failure.reason}")
        self._outbox.note_success()
        self._outbox.end_pause()
        return {"node": name, "delivered": True}

    async def wait_for_news(self) -> None:
        """Return when a new finding appears or a delayed one is due, so that it is posted soon."""
        if self._settings is None:
            await trio.sleep_forever()
        await alarms.until(self._has_news, NEWS_EVERY_S)

    def _has_news(self) -> bool:
        return trio.current_time() >= self._outbox.observe_at or any(
            each.id not in self._observed for each in self._cluster_findings.current()
        )

    async def run(self) -> None:
        """Post what is due, until cancelled."""
        try:
            await self._post_when_due()
        except Exception:
            self._outbox.pass_turn()  # The other nodes must not wait for this one.
            self._announce()
            raise

    async def _post_when_due(self) -> None:
        while True:
            poll_at = trio.current_time() + POLL_S if self._outbox.queue else math.inf
            repeat_at = min(self._heartbeat_at(), self._renewal_at(), self._deferred_at())
            with trio.move_on_at(min(poll_at, repeat_at)):
                await self._wake.wait()
            is_woken = self._wake.is_set()
            self._wake = trio.Event()
            settings = self._settings
            if settings and is_woken and (settings is not self._checked or self._unusable):
                if self._checked is None:
                    self._send_all(None, wants_all=True)
                if settings != self._checked:
                    self._heartbeat, self._renewal = Schedule(), Schedule()
                    self._outbox.deferred.clear()
                    self._outbox.end_pause()
                failure = await self._post(settings, None)
                self._checked = settings
                self._unusable = failure.reason if failure else ""
            if settings and (notice := self._outbox.due(trio.current_time())):
                await self._deliver(settings, notice)
                self._wake.set()
            elif self._checked and trio.current_time() >= self._deferred_at():
                await self._mail_deferred(self._checked)
            if self._checked and trio.current_time() >= self._renewal_at():
                await self._renew(self._checked)
            if self._checked and trio.current_time() >= self._heartbeat_at():
                await self._beat(self._checked)
            self._announce()
            queued = [each for each, _ in self._outbox.queue]
            # Queued notices are saved without their last field, `serial`; see `_restore`.
            await self._file.save([*self._outbox.posted.values(), *(q[:-1] for q in queued)])

    def _deferred_at(self) -> float:
        waiting = self._outbox.deferred.values() if self._checked else ()
        return min((each.due_at for each in waiting), default=math.inf)

    async def _mail_deferred(self, settings: WebhookSettings) -> None:
        deferred = self._outbox.deferred
        due_at, _, to, attempts = min(deferred.values())
        notices = [
            it.notice for it in deferred.values() if (it.due_at, it.recipients) == (due_at, to)
        ]
        for each in notices:
            del deferred[each.id]
        message = joined([message_of(each, self._source) for each in notices])
        if failure := await self._post(settings, {}, message.text, to):
            left = failure.deferred if failure.is_partial else to
            if not self._defer(notices, left, attempts):
                _log_dropped(failure)

    def _defer(self, notices: list[Notice], to: tuple[str, ...], attempts: int = 0) -> bool:
        now = trio.current_time()  # The same time keeps them in one mail.
        return all(self._outbox.defer(each, to, now, attempts) for each in notices)

    def _open_notices(self) -> list[Notice]:
        posted = self._outbox.posted.values()
        return [each for each in posted if each.is_start and each.id not in self._muted]

    def _renewal_at(self) -> float:
        if self._checked and self._checked.format == "alertmanager" and self._open_notices():
            return max(self._renewal.due_at(RENEW_EVERY_S), self._outbox.may_post_at)
        return math.inf

    async def _renew(self, settings: WebhookSettings) -> None:
        alerts = firing_alerts([message_of(each, self._source) for each in self._open_notices()])
        self._note_repeated(self._renewal, await self._post(settings, alerts))

    def _heartbeat_at(self) -> float:
        settings = self._checked
        if settings is None or not (settings.heartbeat_s or settings.heartbeat_url):
            return math.inf
        every_s = settings.heartbeat_s or PING_EVERY_S
        if settings.format == "alertmanager" and not settings.heartbeat_url:
            every_s = min(every_s, RENEW_EVERY_S)
        return max(self._heartbeat.due_at(every_s), self._outbox.may_post_at)

    async def _beat(self, settings: WebhookSettings) -> None:
        """Send the heartbeat, unless findings cannot be delivered: it must vouch for them."""
        failure: PostFailure | None
        if reason := self._delivery_failure():
            failure = PostFailure(reason)
        elif settings.heartbeat_url:
            failure = await self._ping(settings)
        else:
            message = sign_of_life("heartbeat", self._source)
            failure = await self._post(settings, body_of(settings.format, message), message.text)
        self._note_repeated(self._heartbeat, failure)

    def _note_repeated(self, schedule: Schedule, failure: PostFailure | None) -> None:
        if failure and failure.is_partial:
            _log_dropped(failure)
            failure = None
        schedule.note(failure, trio.current_time())
        if failure:
            self._outbox.pass_turn()

    def _restore(self, saved: list[Any]) -> None:
        """Load the saved notices. Posted ones have a serial number, and queued ones do not."""
        for row in saved:
            with contextlib.suppress(TypeError):
                notice = Notice(*row)
                notice = notice._replace(nodes=tuple(notice.nodes))
                if notice.serial:
                    self._outbox.note_posted(notice)
                else:
                    self._outbox.queue.append((notice, trio.current_time()))

    def _observe(self, found: list[Finding]) -> None:
        if self._is_mail and self._settings != self._checked:
            self._posting.cancel()  # A relay that hangs must not delay its replacement.
        if (settings := self._settings) is None:
            self._outbox.withdraw()
            self._checked = None
            self._announce()
            return
        self._wake.set()
        if self._checked is None:  # It has yet to ask the others what they have posted.
            return
        self._observed = {each.id for each in found}
        starts = {name: each for name, each in self._outbox.latest().items() if each.is_start}
        summaries = summed_up(unless_posted(found, starts), starts)
        self._muted = {each.id for each in (*found, *summaries) if each.is_muted}
        wanted = (each for each in summaries if not each.is_muted and each.kind != "webhook")
        minorities = (each for each in found if each.kind == "majority")
        self._outbox.observe(
            {start_of(each): max(settings.delay_s, _least_delay_s(each)) for each in wanted},
            # Also keep open the alerts that releases up to 0.4.1 posted under other ids.
            self._muted | (still_open(found, starts) - {each.id for each in summaries}),
            trio.current_time(),
            is_cut_off=any(self._mesh.name in each.incident.nodes for each in minorities),
        )
        self._report_delay()

    def _report_delay(self) -> None:
        """Tell the others if notices wait behind a pause or a slow mail."""
        is_slow = trio.current_time() - self._posting_since >= SLOW_S
        if self._outbox.queue and (is_slow or self._outbox.is_paused):
            if not self._outbox.state.failures:
                self._note_reason("the relay is slow" if is_slow else "the receiver wants a pause")
            self._outbox.note_delay()
            self._announce()

    def _note_reason(self, reason: str) -> None:
        self._failure = reason
        if not self._outbox.state.failures:
            self._failing_since = trio.current_time()
            log.warning("cannot post to the webhook; retrying", reason=reason)

    async def _deliver(self, settings: WebhookSettings, notice: Notice) -> None:
        is_for_people = self._is_mail or settings.format in BUNDLE_BYTES_MAX
        notices = self._outbox.bundle(notice) if is_for_people else [notice]
        messages = [message_of(each, self._source) for each in notices]
        if not self._is_mail:
            notices = notices[: fitting(settings.format, messages)]
        message = joined(messages[: len(notices)])
        last = self._outbox.posted.get(notice.id)
        replaced = message_of(last, self._source) if last and last.is_start else None
        body = body_of(settings.format, message, replaced)
        failure = await self._post(settings, body, message.text)
        if failure is None or failure.is_partial:
            for each in notices:
                self._outbox.note_posted(each)
                self._announce(each)
            if failure and self._defer(notices, failure.deferred):
                log.warning("cannot post to the webhook; retrying", reason=failure.reason)
            elif failure:
                _log_dropped(failure)
            return
        self._note_reason(failure.reason)
        self._outbox.note_failure(
            notice, trio.current_time(), *notices[1:], is_rejected=failure.is_rejected
        )
        if self._outbox.is_hopeless(notice):
            _log_dropped(failure)
            self._outbox.note_posted(notice)
            self._announce(notice)

    async def _post(
        self, settings: WebhookSettings, body: object, text: str = "", only: tuple[str, ...] = ()
    ) -> PostFailure | None:
        """Post `body` or mail `text`; if `body` is None, only validate the settings."""
        limit = trio.move_on_after(POST_S_MAX)
        if self._is_mail and body is not None:
            limit = self._posting = trio.move_on_after(MAIL_S_MAX)
            self._posting_since = trio.current_time()
        send = partial(self._send, settings, body, text, only)
        failure = await _in_thread(send, self._threads, limit)
        self._posting_since = math.inf
        if failure and failure.pause_s:
            self._outbox.pause(failure.pause_s, trio.current_time())
        return failure

    def _send(
        self, settings: WebhookSettings, body: object, text: str, only: tuple[str, ...]
    ) -> PostFailure | None:
        """Post in a thread, and note the kind of receiver, which may take reading `url_file`."""
        from meshlb.net import webhook_client

        self._is_mail = webhook_client.is_mail(settings)
        return webhook_client.post(settings, body, text, only)

    async def _ping(self, settings: WebhookSettings) -> PostFailure | None:
        def ping() -> PostFailure | None:
            from meshlb.net import webhook_client

            return webhook_client.ping(settings)

        return await _in_thread(ping, self._ping_threads, trio.move_on_after(POST_S_MAX))

    def _announce(self, *posted: Notice) -> None:
        """Tell the peers which notices this node has just posted, or that its state has changed."""
        if posted or self._outbox.state != self._announced:
            self._announced = self._outbox.state
            self._mesh.best_effort.post(WEBHOOK, WebhookNews(self._announced, False, posted))

    def _send_all(self, member: NodeName | None, *, wants_all: bool = False) -> None:
        """Send all posted notices to `member`, or to all peers if it is None."""
        if self._settings is not None:
            state = self._outbox.state
            posted = self._outbox.posted.values()
            brief = (each if each.is_start else each._replace(finding="") for each in posted)
            news = [WebhookNews(state, False, (each,)) for each in brief]
            self._mesh.best_effort.post(
                WEBHOOK, *news, WebhookNews(state, wants_all, ()), to=member
            )

    def _receive(self, sender: NodeName, news: WebhookNews) -> None:
        self._outbox.peers[sender] = news.state
        for notice in news.posted:
            self._outbox.note_posted(notice)
        if news.wants_all:
            self._send_all(sender)
        self._wake.set()

    def _lose(self, member: NodeName) -> None:
        self._outbox.peers.pop(member, None)


async def _in_thread(
    send: Callable[[], PostFailure | None], threads: trio.CapacityLimiter, limit: trio.CancelScope
) -> PostFailure | None:
    def send_or_report() -> PostFailure | None:
        try:
            return send()
        except Exception as error:
            if not isinstance(error, OSError):  # Descriptors may have run out.
                report_bug("notifications")
            raise

    with limit:
        try:
            return await trio.to_thread.run_sync(
                send_or_report, abandon_on_cancel=True, limiter=threads
            )
        except Exception as error:  # It may also be that no thread can be started.
            return PostFailure(f"this node cannot make the request ({type(error).__name__})")
    return PostFailure("timed out")


def _log_dropped(failure: PostFailure) -> None:
    log.warning("dropping a message that the webhook rejects", reason=failure.reason)


def _least_delay_s(finding: Finding) -> float:
    is_death = (finding.kind, finding.severity) == ("members_missing", ERROR)
    return PASSING_S if finding.kind in PASSING_KINDS and not is_death else 0.0
