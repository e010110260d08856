"""Sends alerts and a heartbeat to the operator's webhook, or by mail.

A finding is a problem that the cluster has detected, such as a pool without backends. A notice
announces its start or its end. All nodes know the same findings, but an operator wants each notice
only once. So nodes tell each other what they have posted, and keep that in a file across restarts.

`_observe` queues notices in the `Outbox` of `core.monitoring.webhook_outbox`, which also elects the
one node that posts. `_post_when_due` sends them by HTTP or mail, and `_announce` informs the peers.
The same loop sends the heartbeat, repeats the open alerts to Alertmanager, and retries deferred
mail, which a relay has refused temporarily for some recipients.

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
"""The time-out of a whole HTTP post, which holds even if the receiver answers byte by byte."""

MAIL_S_MAX: Final = 900.0
TEST_MAIL_S_MAX: Final = 120.0
"""The time-outs of a mail, which a relay may scan before it confirms it, and of a test mail."""

SLOW_S: Final = 45.0
"""How long a mail may take before this node reports to its peers that it is failing.

The peers then keep their queued copies of the notices, which they would otherwise soon drop.
"""

THREADS_MAX: Final = 4
"""The most threads for posts, including those that still hang after their time-out."""

FAILING_S: Final = 9.0
"""How long posts must keep failing, with no node succeeding, before that is a finding."""

NEWS_EVERY_S: Final = 1.0
"""How often a node with a webhook checks the members' latest reports for new findings."""

POLL_S: Final = 0.5
"""How often a node with queued notices checks whether it may post."""

RENEW_EVERY_S: Final = 15.0
"""How often Alertmanager gets the open alerts again; they expire, and its restart loses them."""

PING_EVERY_S: Final = 60.0
"""How often `heartbeat_url` is requested, unless `heartbeat` is set."""


class DeliveredTest(TypedDict):
    """The result of a test message that the receiver has accepted from `node`."""

    node: str
    delivered: bool


class WebhookNews(NamedTuple):
    """What a node sends to its peers, so that they do not post the same notices.

    Attributes:
        state: its position in the election of the sender, and how often its posts have failed.
        wants_all: whether it asks the peers for all the notices that they know as posted.
        posted: notices that have been posted, or given up.
    """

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
        """Resume from `saved`, the notices that were read from `file`."""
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
        """Whether the receiver is a mail relay. `_send` finds that out when settings are checked.
        """
        self._posting = trio.CancelScope()
        self._posting_since = math.inf
        """When the mail in progress was started; infinity if there is none."""
        self._heartbeat = Schedule()
        self._renewal = Schedule()
        """The timer for sending the open alerts to Alertmanager again."""
        self._muted: set[str] = set()
        self._announced = SenderState()
        self._observed: set[str] = set()
        self._checked: WebhookSettings | None = None
        """The settings that were last validated; None before that, and while there is no webhook.
        """
        self._unusable = ""
        """What is wrong with these settings; empty if they can be used."""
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
        """Return why notices cannot be delivered; empty if there is no lasting failure."""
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
        timeout = trio.move_on_after(TEST_MAIL_S_MAX if self._is_mail else POST_S_MAX)
        if failure := await _in_thread(send, self._test_threads, timeout):
            raise AdminError(409, "webhook_failed", f"the test message failed: {failure.reason}")
        # The receiver works, so queued notices need not wait for a back-off or a pause to end.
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
            finding.id not in self._observed for finding in self._cluster_findings.current()
        )

    async def run(self) -> None:
        """Post the notices and heartbeats as they become due, until cancelled."""
        try:
            await self._post_when_due()
        except Exception:
            self._outbox.pass_turn()  # Let another node become the sender.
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

            # Validate new settings. Retry unusable ones, since a file that they name may change.
            settings = self._settings
            if settings and is_woken and (settings is not self._checked or self._unusable):
                if self._checked is None:  # Ask all peers what they have posted so far.
                    self._send_all(None, wants_all=True)
                if settings != self._checked:
                    self._heartbeat = Schedule()
                    self._renewal = Schedule()
                    self._outbox.deferred.clear()
                    self._outbox.end_pause()
                failure = await self._post(settings, None)  # Without a body, nothing is sent.
                self._checked = settings
                self._unusable = failure.reason if failure else ""

            if settings and (notice := self._outbox.due(trio.current_time())):
                await self._deliver(settings, notice)
                self._wake.set()  # Further notices may be due.
            elif self._checked and trio.current_time() >= self._deferred_at():
                await self._mail_deferred(self._checked)
            if self._checked and trio.current_time() >= self._renewal_at():
                await self._renew(self._checked)
            if self._checked and trio.current_time() >= self._heartbeat_at():
                await self._beat(self._checked)

            self._announce()
            queued = [queued_notice for queued_notice, _ in self._outbox.queue]
            # Queued notices are saved without their last field, `serial`; see `_restore`.
            await self._file.save([*self._outbox.posted.values(), *(row[:-1] for row in queued)])

    def _deferred_at(self) -> float:
        deferred_mails = self._outbox.deferred.values() if self._checked else ()
        return min((mail.due_at for mail in deferred_mails), default=math.inf)

    async def _mail_deferred(self, settings: WebhookSettings) -> None:
        """Retry the deferred notices that are due first, in one mail to the missing recipients."""
        deferred = self._outbox.deferred
        due_at, _, recipients, attempts = min(deferred.values())
        notices = [
            mail.notice
            for mail in deferred.values()
            if (mail.due_at, mail.recipients) == (due_at, recipients)
        ]
        for notice in notices:
            del deferred[notice.id]
        message = joined([message_of(notice, self._source) for notice in notices])
        # A mail uses only the text, but the body None would merely validate the settings.
        if failure := await self._post(settings, {}, message.text, recipients):
            remaining_recipients = failure.deferred if failure.is_partial else recipients
            if not self._defer(notices, remaining_recipients, attempts):
                _log_dropped(failure)

    def _defer(self, notices: list[Notice], recipients: tuple[str, ...], attempts: int = 0) -> bool:
        """Schedule another mail of `notices` to `recipients`; return False if it is given up."""
        now = trio.current_time()  # With the same due time, the notices stay in one mail.
        return all(self._outbox.defer(notice, recipients, now, attempts) for notice in notices)

    def _open_notices(self) -> list[Notice]:
        """Return the posted start notices of the findings that have not ended and are not muted."""
        posted = self._outbox.posted.values()
        return [notice for notice in posted if notice.is_start and notice.id not in self._muted]

    def _renewal_at(self) -> float:
        if self._checked and self._checked.format == "alertmanager" and self._open_notices():
            return max(self._renewal.due_at(RENEW_EVERY_S), self._outbox.may_post_at)
        return math.inf

    async def _renew(self, settings: WebhookSettings) -> None:
        alerts = firing_alerts(
            [message_of(notice, self._source) for notice in self._open_notices()]
        )
        self._note_repeated(self._renewal, await self._post(settings, alerts))

    def _heartbeat_at(self) -> float:
        settings = self._checked
        if settings is None or not (settings.heartbeat_s or settings.heartbeat_url):
            return math.inf
        every_s = settings.heartbeat_s or PING_EVERY_S
        if settings.format == "alertmanager" and not settings.heartbeat_url:
            # This heartbeat is an alert, which expires unless it is sent again.
            every_s = min(every_s, RENEW_EVERY_S)
        return max(self._heartbeat.due_at(every_s), self._outbox.may_post_at)

    async def _beat(self, settings: WebhookSettings) -> None:
        """Send the heartbeat, unless findings cannot be delivered.

        Its arrival tells the operator that alerts would arrive too.
        """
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
        """Record the result of a heartbeat or of resent alerts; `failure` is None on success."""
        if failure and failure.is_partial:
            # Some recipients have got the mail, which counts as a success.
            _log_dropped(failure)
            failure = None
        schedule.note(failure, trio.current_time())
        if failure:
            self._outbox.pass_turn()  # Let another node become the sender.

    def _restore(self, saved: list[Any]) -> None:
        """Load the saved notices. Posted ones have a serial number, and queued ones do not."""
        for row in saved:
            with contextlib.suppress(TypeError):  # Skip a row that does not have a notice's form.
                notice = Notice(*row)
                notice = notice._replace(nodes=tuple(notice.nodes))
                if notice.serial:
                    self._outbox.note_posted(notice)
                else:
                    self._outbox.queue.append((notice, trio.current_time()))

    def _observe(self, findings: list[Finding]) -> None:
        """Queue notices for the cluster's findings that have started, changed or ended."""
        if self._is_mail and self._settings != self._checked:
            self._posting.cancel()  # A relay that hangs must not delay its replacement.
        if (settings := self._settings) is None:
            self._outbox.withdraw()
            self._checked = None
            self._announce()
            return
        self._wake.set()
        if self._checked is None:  # The loop has yet to ask the peers what they have posted.
            return

        self._observed = {finding.id for finding in findings}
        open_alerts = {
            finding_id: notice
            for finding_id, notice in self._outbox.latest().items()
            if notice.is_start
        }
        # Drop findings that releases up to 0.4.1 have posted under other ids, and replace many
        # newly dead backends with a summary.
        condensed = summed_up(unless_posted(findings, open_alerts), open_alerts)
        self._muted = {finding.id for finding in (*findings, *condensed) if finding.is_muted}
        # The finding that the webhook fails is not itself posted to the webhook.
        to_post = (
            finding for finding in condensed if not finding.is_muted and finding.kind != "webhook"
        )
        minority_findings = (finding for finding in findings if finding.kind == "majority")
        self._outbox.observe(
            {
                start_of(finding): max(settings.delay_s, _least_delay_s(finding))
                for finding in to_post
            },
            # Neither a start nor an end is posted for these ids: the muted findings, and the
            # alerts of releases up to 0.4.1 whose problems persist.
            self._muted
            | (still_open(findings, open_alerts) - {finding.id for finding in condensed}),
            trio.current_time(),
            is_cut_off=any(
                self._mesh.name in finding.incident.nodes for finding in minority_findings
            ),
        )
        self._report_delay()

    def _report_delay(self) -> None:
        """Report a failure to the peers if notices wait for a slow mail or a `Retry-After`."""
        is_slow = trio.current_time() - self._posting_since >= SLOW_S
        if self._outbox.queue and (is_slow or self._outbox.is_paused):
            if not self._outbox.state.failures:
                self._note_reason("the relay is slow" if is_slow else "the receiver wants a pause")
            self._outbox.note_delay()
            self._announce()

    def _note_reason(self, reason: str) -> None:
        self._failure = reason
        if not self._outbox.state.failures:  # This is the first failure in a row.
            self._failing_since = trio.current_time()
            log.warning("cannot post to the webhook; retrying", reason=reason)

    async def _deliver(self, settings: WebhookSettings, notice: Notice) -> None:
        """Post `notice`, with any others that can share its message, and record the result."""
        can_bundle = self._is_mail or settings.format in BUNDLE_BYTES_MAX  # A mail or a chat.
        notices = self._outbox.bundle(notice) if can_bundle else [notice]
        messages = [message_of(bundled, self._source) for bundled in notices]
        if not self._is_mail:
            notices = notices[: fitting(settings.format, messages)]
        message = joined(messages[: len(notices)])
        last_posted = self._outbox.posted.get(notice.id)
        replaced = (
            message_of(last_posted, self._source) if last_posted and last_posted.is_start else None
        )
        body = body_of(settings.format, message, replaced)

        failure = await self._post(settings, body, message.text)
        # A mail that has reached some recipients counts as posted, or they would get it twice.
        if failure is None or failure.is_partial:
            for bundled in notices:
                self._outbox.note_posted(bundled)
                self._announce(bundled)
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
            # The receiver keeps rejecting the notice, and its finding has ended. Marking it as
            # posted removes it from the queues of all nodes.
            _log_dropped(failure)
            self._outbox.note_posted(notice)
            self._announce(notice)

    async def _post(
        self,
        settings: WebhookSettings,
        body: object,
        text: str = "",
        recipients: tuple[str, ...] = (),
    ) -> PostFailure | None:
        """Post `body` or mail `text`; return the failure, or None on success.

        If `body` is None, this only validates the settings. If `recipients` is not empty, a mail
        goes only to these.
        """
        timeout = trio.move_on_after(POST_S_MAX)
        if self._is_mail and body is not None:
            timeout = self._posting = trio.move_on_after(MAIL_S_MAX)
            self._posting_since = trio.current_time()
        send = partial(self._send, settings, body, text, recipients)
        failure = await _in_thread(send, self._threads, timeout)
        self._posting_since = math.inf
        if failure and failure.pause_s:
            self._outbox.pause(failure.pause_s, trio.current_time())
        return failure

    def _send(
        self, settings: WebhookSettings, body: object, text: str, recipients: tuple[str, ...]
    ) -> PostFailure | None:
        """Post or mail in a worker thread, and set `_is_mail`.

        That is set here because telling a mail relay from a webhook may take reading `url_file`.
        """
        from meshlb.net import webhook_client

        self._is_mail = webhook_client.is_mail(settings)
        return webhook_client.post(settings, body, text, recipients)

    async def _ping(self, settings: WebhookSettings) -> PostFailure | None:
        """Request `heartbeat_url`; return the failure, or None on success."""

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
            # An end notice is sent without the JSON of its finding.
            notices = (
                notice if notice.is_start else notice._replace(finding="") for notice in posted
            )
            updates = [WebhookNews(state, False, (notice,)) for notice in notices]
            self._mesh.best_effort.post(
                WEBHOOK, *updates, WebhookNews(state, wants_all, ()), to=member
            )

    def _receive(self, sender: NodeName, update: WebhookNews) -> None:
        self._outbox.peers[sender] = update.state
        for notice in update.posted:
            self._outbox.note_posted(notice)
        if update.wants_all:
            self._send_all(sender)
        self._wake.set()

    def _lose(self, member: NodeName) -> None:
        self._outbox.peers.pop(member, None)


async def _in_thread(
    send: Callable[[], PostFailure | None], threads: trio.CapacityLimiter, limit: trio.CancelScope
) -> PostFailure | None:
    """Run the blocking `send` in a thread; return the failure, or None on success.

    If `timeout` is cancelled first, the thread is abandoned.
    """

    def send_or_report() -> PostFailure | None:
        try:
            return send()
        except Exception as error:
            # An `OSError` is not a bug: the node may have run out of file descriptors.
            if not isinstance(error, OSError):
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
    """Return how long a finding must last to be posted, whatever the configured delay is.

    Starts, upgrades and pushes cause some kinds of findings for a moment, so these have to wait. A
    dead member is posted without that wait.
    """
    is_death = (finding.kind, finding.severity) == ("members_missing", ERROR)
    return PASSING_S if finding.kind in PASSING_KINDS and not is_death else 0.0
