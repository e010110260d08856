"""Sends alerts and a heartbeat to the operator's webhook, or by mail.

A finding is a problem that the cluster has detected, such as a pool without backends. A notice
announces its start or its end. All nodes know the same findings, but an operator wants each notice
only once. So nodes tell each other what they have posted, and keep that in a file across restarts.

`_on_findings` queues notices in the `Outbox` of `core.monitoring.webhook_outbox`, which also elects
the one node that posts. `_post_when_due` sends them by HTTP or mail, and `_announce` informs the
peers. The same loop sends the heartbeat, repeats the open alerts to Alertmanager, and retries
deferred mail, which a relay has refused temporarily for some recipients.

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
from meshlb.monitoring.findings.cluster_findings import (
    TRANSIENT_KINDS,
    TRANSIENT_S,
    ClusterFindings,
)
from meshlb.monitoring.findings.dead_backends import with_summaries
from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, FindingType
from meshlb.monitoring.findings.legacy_ids import open_legacy_ids, without_legacy_posted
from meshlb.monitoring.history_files import HistoryFile
from meshlb.monitoring.messages.formats import (
    BUNDLE_BYTES_MAX,
    build_body,
    count_fitting,
    firing_alerts,
)
from meshlb.monitoring.messages.webhook_messages import (
    MessageSource,
    join_messages,
    liveness_message,
    message_of,
    start_notice,
)
from meshlb.net import alarms
from meshlb.node.config.reloading import Reloader
from meshlb.wire.topics import Topic
lazy from meshlb.net import webhook_client

POST_S_MAX: Final = 15.0
"""The time-out of a whole HTTP post, which holds even if the receiver answers byte by byte."""

MAIL_S_MAX: Final = 900.0
TEST_MAIL_S_MAX: Final = 120.0
"""The time-outs of a mail, which a relay may scan before it confirms it, and of a test mail."""

SLOW_MAIL_S: Final = 45.0
"""How long a mail may take before this node reports to its peers that it is failing.

The peers then keep their queued copies of the notices, which they would otherwise soon drop.
"""

THREADS_MAX: Final = 4
"""The most threads for posts, including those that still hang after their time-out."""

FAILURE_GRACE_S: Final = 9.0
"""How long posts must keep failing, with no node succeeding, before that is a finding."""

FINDINGS_POLL_S: Final = 1.0
"""How often a node with a webhook checks the members' latest reports for new findings."""

QUEUE_POLL_S: Final = 0.5
"""How often a node with queued notices checks whether it may post."""

RESEND_ALERTS_EVERY_S: Final = 15.0
"""How often Alertmanager gets the open alerts again; they expire, and its restart loses them."""

PING_EVERY_S: Final = 60.0
"""How often `heartbeat_url` is requested, unless `heartbeat` is set."""


class DeliveredTest(TypedDict):
    """A test message that the receiver has accepted from `node`."""

    node: str
    delivered: bool


class WebhookUpdate(NamedTuple):
    """What a node sends to its peers, so that they do not post the same notices.

    Attributes:
        state: its position in the election of the sender, and how often its posts have failed.
        wants_all: whether it asks the peers for all the notices that they know as posted.
        posted: notices that have been posted, or given up.
    """

    state: SenderState
    wants_all: bool
    posted: tuple[Notice, ...]


# `in_lockdown` keeps this broadcast working while stolen cluster secrets are being replaced.
WEBHOOK: Final = Topic("webhook", WebhookUpdate, in_lockdown=True)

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
        self._source = MessageSource(cluster, self._mesh.name)
        self._outbox = Outbox(mesh.name, trio.current_time())
        self._restore(saved)
        self._wake = trio.Event()
        self._threads = trio.CapacityLimiter(THREADS_MAX)
        self._ping_threads = trio.CapacityLimiter(THREADS_MAX)
        self._test_threads = trio.CapacityLimiter(THREADS_MAX)
        self._is_mail = False
        """Whether the receiver is a mail relay, as `_send_blocking` has last found."""
        self._mail_scope = trio.CancelScope()
        self._mail_started_at = math.inf
        """When the mail in progress was started; infinity if there is none."""
        self._heartbeat = Schedule()
        """The timer and the recent failures of the heartbeat."""
        self._alert_resend = Schedule()
        """The timer for sending the open alerts to Alertmanager again."""
        self._muted_ids: set[str] = set()
        """The ids of the findings that an operator has silenced."""
        self._announced_state = SenderState()
        """This node's place in the election and its failures, as the peers were last told."""
        self._observed_ids: set[str] = set()
        """The ids of the findings that `_on_findings` has last seen."""
        self._checked_settings: WebhookSettings | None = None
        """The settings that were last validated; None before that, or without a webhook."""
        self._settings_error = ""
        """What is wrong with these settings; empty if they can be used."""
        self._last_failure = ""
        self._failing_since = math.inf
        self._mesh.broadcasts.handle(WEBHOOK, self._on_peer_update, on_gone=self._on_peer_lost)
        # A peer gets all posted notices whenever it becomes reachable.
        self._mesh.best_effort.watch(opened=self._share_posted_notices, closed=self._on_peer_lost)
        cluster_findings.subscribe(self._on_findings)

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
        is_failing = is_stuck and now - self._failing_since >= FAILURE_GRACE_S
        return self._settings_error or (
            self._last_failure if is_failing else self._alert_resend.failure(now)
        )

    async def test(self) -> DeliveredTest:
        """Post a test message from this node; raise an `AdminError` unless it is accepted."""
        name = self._mesh.name
        if self._settings is None:
            raise AdminError(409, "no_webhook", f"node {name} has no webhook; set `webhook.url`")
        message = liveness_message("test", self._source)
        body = build_body(self._settings.format, message)
        send = partial(self._send_blocking, self._settings, body, message.text, ())
        timeout = trio.move_on_after(TEST_MAIL_S_MAX if self._is_mail else POST_S_MAX)
        if failure := await _send_in_thread(send, self._test_threads, timeout):
            raise AdminError(409, "webhook_failed", f"the test message failed: {failure.reason}")
        # The receiver works, so queued notices need not wait for a back-off or a pause to end.
        self._outbox.note_success()
        self._outbox.end_pause()
        return {"node": name, "delivered": True}

    async def wait_for_new_findings(self) -> None:
        """Return when a new finding appears or a delayed one is due, so that it is posted soon."""
        if self._settings is None:
            await trio.sleep_forever()
        await alarms.until(self._has_new_findings, FINDINGS_POLL_S)

    def _has_new_findings(self) -> bool:
        # At `observe_at`, a wait ends, such as the delay before a finding is posted.
        return trio.current_time() >= self._outbox.observe_at or any(
            finding.id not in self._observed_ids for finding in self._cluster_findings.current()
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
            poll_at = trio.current_time() + QUEUE_POLL_S if self._outbox.queue else math.inf
            repeat_at = min(
                self._heartbeat_due_at(), self._resend_due_at(), self._deferred_mail_due_at()
            )
            with trio.move_on_at(min(poll_at, repeat_at)):
                await self._wake.wait()
            is_woken = self._wake.is_set()
            self._wake = trio.Event()

            # Validate new settings. Retry unusable ones, since a file that they name may change.
            settings = self._settings
            if (
                settings
                and is_woken
                and (settings is not self._checked_settings or self._settings_error)
            ):
                if self._checked_settings is None:  # Ask all peers what they have posted so far.
                    self._share_posted_notices(None, wants_all=True)
                if settings != self._checked_settings:
                    self._heartbeat = Schedule()
                    self._alert_resend = Schedule()
                    self._outbox.deferred.clear()
                    self._outbox.end_pause()
                failure = await self._post(settings, None)  # Without a body, nothing is sent.
                self._checked_settings = settings
                self._settings_error = failure.reason if failure else ""

            if settings and (notice := self._outbox.next_notice(trio.current_time())):
                await self._deliver(settings, notice)
                self._wake.set()  # Further notices may be due.
            elif self._checked_settings and trio.current_time() >= self._deferred_mail_due_at():
                await self._retry_deferred_mail(self._checked_settings)
            if self._checked_settings and trio.current_time() >= self._resend_due_at():
                await self._resend_alerts(self._checked_settings)
            if self._checked_settings and trio.current_time() >= self._heartbeat_due_at():
                await self._send_heartbeat(self._checked_settings)

            self._announce()
            queued = [queued_notice for queued_notice, _ in self._outbox.queue]
            # Queued notices are saved without their last field, `serial`; see `_restore`.
            rows = [*self._outbox.posted.values(), *(row[:-1] for row in queued)]
            # A node whose disk hangs remains the sender, so it has to keep posting.
            await self._file.save_unless_stuck(rows)

    def _deferred_mail_due_at(self) -> float:
        deferred_mails = self._outbox.deferred.values() if self._checked_settings else ()
        return min((mail.due_at for mail in deferred_mails), default=math.inf)

    async def _retry_deferred_mail(self, settings: WebhookSettings) -> None:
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
        message = join_messages([message_of(notice, self._source) for notice in notices])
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
        return [notice for notice in posted if notice.is_start and notice.id not in self._muted_ids]

    def _resend_due_at(self) -> float:
        if (
            self._checked_settings
            and self._checked_settings.format == "alertmanager"
            and self._open_notices()
        ):
            return max(self._alert_resend.due_at(RESEND_ALERTS_EVERY_S), self._outbox.may_post_at)
        return math.inf

    async def _resend_alerts(self, settings: WebhookSettings) -> None:
        alerts = firing_alerts(
            [message_of(notice, self._source) for notice in self._open_notices()]
        )
        self._record_periodic_result(self._alert_resend, await self._post(settings, alerts))

    def _heartbeat_due_at(self) -> float:
        settings = self._checked_settings
        if settings is None or not (settings.heartbeat_s or settings.heartbeat_url):
            return math.inf
        every_s = settings.heartbeat_s or PING_EVERY_S
        if settings.format == "alertmanager" and not settings.heartbeat_url:
            # This heartbeat is an alert, which expires unless it is sent again.
            every_s = min(every_s, RESEND_ALERTS_EVERY_S)
        return max(self._heartbeat.due_at(every_s), self._outbox.may_post_at)

    async def _send_heartbeat(self, settings: WebhookSettings) -> None:
        """Send the heartbeat, unless findings cannot be delivered.

        Its arrival tells the operator that alerts would arrive too.
        """
        failure: PostFailure | None
        if reason := self._delivery_failure():
            failure = PostFailure(reason)
        elif settings.heartbeat_url:
            failure = await self._ping(settings)
        else:
            message = liveness_message("heartbeat", self._source)
            failure = await self._post(settings, build_body(settings.format, message), message.text)
        self._record_periodic_result(self._heartbeat, failure)

    def _record_periodic_result(self, schedule: Schedule, failure: PostFailure | None) -> None:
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

    def _on_findings(self, findings: list[Finding]) -> None:
        """Queue notices for the cluster's findings that have started, changed or ended."""
        if self._is_mail and self._settings != self._checked_settings:
            self._mail_scope.cancel()  # A relay that hangs must not delay its replacement.
        if (settings := self._settings) is None:
            # Leave the election of the sender, and drop the queued notices.
            self._outbox.withdraw()
            self._checked_settings = None
            self._announce()
            return
        self._wake.set()
        if self._checked_settings is None:
            return  # `_post_when_due` has yet to ask the peers what they have posted.

        self._observed_ids = {finding.id for finding in findings}
        open_alerts = {
            finding_id: notice
            for finding_id, notice in self._outbox.latest().items()
            if notice.is_start
        }
        # Drop findings that releases up to 0.4.1 have posted under other ids, and replace many
        # newly dead backends with a summary.
        condensed = with_summaries(without_legacy_posted(findings, open_alerts), open_alerts)
        self._muted_ids = {finding.id for finding in (*findings, *condensed) if finding.is_muted}
        # The finding that the webhook fails is not itself posted to the webhook.
        to_post = (
            finding for finding in condensed if not finding.is_muted and finding.kind != "webhook"
        )
        minority_findings = (finding for finding in findings if finding.kind == "majority")
        self._outbox.observe(
            {
                start_notice(finding): max(settings.delay_s, _minimum_delay_s(finding))
                for finding in to_post
            },
            # Neither a start nor an end is posted for these ids: the muted findings, and the
            # alerts of releases up to 0.4.1 whose problems persist.
            self._muted_ids
            | (open_legacy_ids(findings, open_alerts) - {finding.id for finding in condensed}),
            trio.current_time(),
            # A node in a minority reports no improvements, and ends only findings about itself.
            is_cut_off=any(
                self._mesh.name in finding.incident.nodes for finding in minority_findings
            ),
        )
        self._report_delay()

    def _report_delay(self) -> None:
        """Report a failure to the peers if notices wait for a slow mail or a `Retry-After`."""
        is_slow = trio.current_time() - self._mail_started_at >= SLOW_MAIL_S
        if self._outbox.queue and (is_slow or self._outbox.is_paused):
            if not self._outbox.state.failures:
                self._record_failure_reason(
                    "the relay is slow" if is_slow else "the receiver wants a pause"
                )
            self._outbox.note_delay()
            self._announce()

    def _record_failure_reason(self, reason: str) -> None:
        self._last_failure = reason
        if not self._outbox.state.failures:  # This is the first failure in a row.
            self._failing_since = trio.current_time()
            log.warning("cannot post to the webhook; retrying", reason=reason)

    async def _deliver(self, settings: WebhookSettings, notice: Notice) -> None:
        """Post `notice`, with any others that can share its message, and record the result."""
        can_bundle = self._is_mail or settings.format in BUNDLE_BYTES_MAX  # A mail or a chat.
        notices = self._outbox.bundle(notice) if can_bundle else [notice]
        messages = [message_of(bundled, self._source) for bundled in notices]
        if not self._is_mail:
            notices = notices[: count_fitting(settings.format, messages)]
        message = join_messages(messages[: len(notices)])
        last_posted = self._outbox.posted.get(notice.id)
        replaced = (
            message_of(last_posted, self._source) if last_posted and last_posted.is_start else None
        )
        body = build_body(settings.format, message, replaced)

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

        self._record_failure_reason(failure.reason)
        self._outbox.note_failure(
            notice, trio.current_time(), *notices[1:], is_rejected=failure.is_rejected
        )
        if self._outbox.should_give_up(notice):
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
            timeout = self._mail_scope = trio.move_on_after(MAIL_S_MAX)
            self._mail_started_at = trio.current_time()
        send = partial(self._send_blocking, settings, body, text, recipients)
        failure = await _send_in_thread(send, self._threads, timeout)
        self._mail_started_at = math.inf
        if failure and failure.pause_s:
            self._outbox.pause(failure.pause_s, trio.current_time())
        return failure

    def _send_blocking(
        self, settings: WebhookSettings, body: object, text: str, recipients: tuple[str, ...]
    ) -> PostFailure | None:
        """Post or mail in a worker thread, and set `_is_mail`.

        That is set here because telling a mail relay from a webhook may take reading `url_file`.
        """
        self._is_mail = webhook_client.is_mail(settings)
        return webhook_client.post(settings, body, text, recipients)

    async def _ping(self, settings: WebhookSettings) -> PostFailure | None:
        """Request `heartbeat_url`; return the failure, or None on success."""

        def ping() -> PostFailure | None:
            return webhook_client.ping(settings)

        return await _send_in_thread(ping, self._ping_threads, trio.move_on_after(POST_S_MAX))

    def _announce(self, *posted: Notice) -> None:
        """Tell the peers which notices this node has just posted, or that its state has changed."""
        if posted or self._outbox.state != self._announced_state:
            self._announced_state = self._outbox.state
            self._mesh.best_effort.post(
                WEBHOOK, WebhookUpdate(self._announced_state, False, posted)
            )

    def _share_posted_notices(self, member: NodeName | None, *, wants_all: bool = False) -> None:
        """Send all posted notices to `member`, or to all peers if it is None."""
        if self._settings is not None:
            state = self._outbox.state
            posted = self._outbox.posted.values()
            # An end notice is sent without the JSON of its finding.
            notices = (
                notice if notice.is_start else notice._replace(finding="") for notice in posted
            )
            updates = [WebhookUpdate(state, False, (notice,)) for notice in notices]
            self._mesh.best_effort.post(
                WEBHOOK, *updates, WebhookUpdate(state, wants_all, ()), to=member
            )

    def _on_peer_update(self, sender: NodeName, update: WebhookUpdate) -> None:
        self._outbox.peers[sender] = update.state
        for notice in update.posted:
            self._outbox.note_posted(notice)
        if update.wants_all:
            self._share_posted_notices(sender)
        self._wake.set()

    def _on_peer_lost(self, member: NodeName) -> None:
        self._outbox.peers.pop(member, None)


async def _send_in_thread(
    send: Callable[[], PostFailure | None], threads: trio.CapacityLimiter, timeout: trio.CancelScope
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

    with timeout:
        try:
            return await trio.to_thread.run_sync(
                send_or_report, abandon_on_cancel=True, limiter=threads
            )
        except Exception as error:  # It may also be that no thread can be started.
            return PostFailure(f"this node cannot make the request ({type(error).__name__})")
    return PostFailure("timed out")


def _log_dropped(failure: PostFailure) -> None:
    log.warning("dropping a message that the webhook rejects", reason=failure.reason)


def _minimum_delay_s(finding: Finding) -> float:
    """Return how long a finding must last to be posted, whatever the configured delay is.

    Starts, upgrades and pushes cause some kinds of findings for a moment, so these have to wait. A
    dead member is posted without that wait.
    """
    is_death = (finding.kind, finding.severity) == ("members_missing", ERROR)
    return TRANSIENT_S if finding.kind in TRANSIENT_KINDS and not is_death else 0.0
