"""Each member's side of `meshlb push`, which gives all nodes the same configuration file.

A push is a two-phase commit, which `meshlb.node.config.pushing` coordinates. Each node tries out
the proposed file: it prepares a reload, and votes. The decision is stored in a replicated value,
that is, a record on which a majority agrees. A node keeps what it has prepared until then, so that
all nodes switch at the same time. `applying` does the work on the disk.

The record has a number, and the content of each shared file. Each node compares it with the last
push that it has applied (`applied_push`), at its start, after a reload, and at intervals:

- If it has missed the push, it applies all files that no reload has superseded. A file that it
  cannot apply changes nothing, and is reported.
- If it has applied the push, but runs other files now, it notes in the record that they supersede
  the pushed ones, and tells the members (`file_reports`).

After `keys rotate --stolen`, the node is in lockdown while it replaces the stolen cluster secrets,
and refuses pushes. The last push may be the thief's, so it is unverified until
`PushParticipant.update_agreed` has withdrawn or verified it after the lockdown.

Spec: protocol/spec/broadcast.md, B19 to B21, B121, and B170 to B172.
"""

import enum
import hmac
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import structlog
import trio

from meshlb.bounded import keep_newest
from meshlb.cluster.asking import truncate_errors
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.secrets import LOCKED_DOWN_MESSAGE
from meshlb.cluster.values.replicated_values import ReplicatedValues
from meshlb.config import Settings
from meshlb.config.drafts import Drafts
from meshlb.config.file import ConfigFile
from meshlb.config.named_files import NamedFiles, read_named_files
from meshlb.core.configuration import common_file
from meshlb.core.configuration.common_file import MAIN_FILE_LABEL, AgreedFile, PushedFile
from meshlb.core.consensus.value import OWN_KEYS, Value
from meshlb.errors import ConfigError, StoreError, ValuesError
from meshlb.hooks import LateBound, Notification
from meshlb.model import NodeName
from meshlb.net.containment import keep_running, run_once
from meshlb.node.config.applied_push import PushRecord
from meshlb.node.config.applying import PushApplier, in_push_thread
from meshlb.node.config.comparison import REDIS_PASSWORD, Digests, TableComparison
from meshlb.node.config.file_reports import (
    FileReports,
    FilesReport,
    OtherFile,
    files_left_behind,
    other_files,
)
from meshlb.node.config.push_effects import EFFECTS, PushEffects, effects_of
from meshlb.node.config.reloading import COMPONENT, PartlyAppliedError, Reloader, as_config_errors
from meshlb.node.config.stored_push import migrated_push
from meshlb.wire.topics import Topic
lazy from meshlb.config.certificates.replacements import why_other_site

KEY: Final = OWN_KEYS + b"configuration"
"""The key of the replicated value that holds the packed `AgreedFile`."""

CHECK_EVERY_S: Final = 60.0
"""How often a node re-reads the replicated value, in case it has missed a change."""

DECISION_POLL_S: Final = 1.0
"""How often a node that has prepared a proposed file polls for the decision."""

HOLD_S_MAX: Final = 30.0
"""How long a node keeps a prepared file after the proposal has expired, if it cannot read the
decision. Whatever was decided, the node catches up later.
"""

READ_RETRY_S: Final = 1.0
"""The pause after the replicated value could not be read, as happens while a node starts."""

CATCH_UP_S_MAX: Final = 30.0
"""How long a starting node may refuse clients because it has not applied the last push yet."""

REPORTS_S_MAX: Final = 5.0
"""How long a node that has missed a push waits for all live members to report what they run. After
that it decides by the reports that it has."""

REPORTS_POLL_S: Final = 0.1

APPLY_RETRY_S: Final = 60.0
"""When to retry a file that this node has refused: by then a port may be free, or a certificate
present."""

REPLIES_MAX: Final = 16
"""The number of proposals whose outcome at this node is remembered."""


NEEDS_UPGRADE_MESSAGE: Final = (
    "the file is saved, and takes effect after `meshlb upgrade` on that node"
)
"""The message of a node about a file that only an upgrade can apply.

Nodes of all releases send this text to each other and compare it, so it must not change.
"""

SKIPPED_MESSAGE: Final = "too few live members still run it, so this node keeps its own file"
"""The message of a node that has missed a push which members may have replaced without a note.

Release 0.10.0 compares this text too.
"""

_log = structlog.get_logger("meshlb.configuration")


class FileVote(enum.IntEnum):
    """A node's reply to a proposed file."""

    TRYING = 0
    """The node is still preparing the file, and votes later."""
    GOOD = 1
    """The node has prepared everything, and keeps it until the decision."""
    REFUSED = 2


class FileProposal(NamedTuple):
    """A request to try out a file, or to look up the decision on it."""

    ident: bytes
    """The id of the push."""
    is_forced: bool
    """True if the file may replace changes that were made by hand."""
    is_for_upgrade: bool
    """True if a node that needs an upgrade for the file may save it without applying it."""


class ProposalReply(NamedTuple):
    """The latest reply of a node to a proposed file."""

    ident: bytes
    """The id of the push."""
    verdict: FileVote
    faults: tuple[str, ...] = ()
    """The error messages that explain a refusal."""


class RunningConfig(NamedTuple):
    """The configuration that a node runs with."""

    number: int = 0
    """The number of the push that the node applied last; 0 if there was none."""
    digest: bytes = b""
    """The digest of the file in force."""
    faults: tuple[str, ...] = ()
    """Why the node does not use the pushed file: error messages, `NEEDS_UPGRADE_MESSAGE` or
    `SKIPPED_MESSAGE`.
    """


RUNNING_CONFIG: Final = Topic("configuration", RunningConfig, in_lockdown=True)
TOKEN_FINGERPRINT: Final = Topic("admin-token", bytes, in_lockdown=True)
PROPOSAL: Final = Topic("configuration-proposed", FileProposal)
PROPOSAL_REPLY: Final = Topic("configuration-tried", ProposalReply, in_lockdown=True)


class RotationFollower(Protocol):
    """Keeps the credentials up to date after a push, which may bring old ones."""

    async def follow_rotations(self) -> None:
        """Apply the rotations that the cluster has stored."""


class PushParticipant:
    """Votes on proposed files at one node, and keeps that node up to date with the last push.

    An instance lasts for one membership of the node in its cluster.

    Attributes:
        name: the name of this node.
        file: the configuration file of this node.
        agreed: the last committed push and any pending proposal, as this node last read them.
        peer_configs: the configurations that other live members have reported.
        peer_token_fingerprints: the fingerprints of their admin tokens.
        files: compares the attachments that the members run.
        tables: compares the TOML tables of all members' configurations.
        on_reply: called with a node and its reply to a proposal.
        on_effects: called before `on_reply`, with what the proposal would change at that node.
        on_running_config: called when a node, this one included, switches to another file.
        rotator: asked after each check for pushes.
        may_have_missed_rotation: whether `wait_until_caught_up` has to wait for `rotator`.
    """

    def __init__(
        self,
        mesh: Mesh,
        file: ConfigFile,
        *,
        values: ReplicatedValues,
        reloader: Reloader,
        push_record: PushRecord,
        backup_folder: Path,
    ) -> None:
        """Listen to the other members in `mesh`; `run` starts to apply the pushes.

        Args:
            mesh: the connection to the other members.
            file: the configuration file of this node.
            values: the cluster's replicated values, one of which holds the pushed file.
            reloader: applies new settings to this node.
            push_record: the record on disk of the push that this node applied last.
            backup_folder: the directory for backup copies that cannot be saved next to `file`.
        """
        self.name = mesh.name
        self.file = file
        self._values = values
        self._reloader = reloader
        self._record = push_record
        self._applier = PushApplier(
            file,
            reloader,
            push_record,
            backup_folder=backup_folder,
            refuse_in_lockdown=self._refuse_in_lockdown,
        )
        self._mesh = mesh
        if not push_record.load():
            # Without a record, a note that secrets were stolen makes the last push unverified.
            push_record.is_unverified = bool(mesh.keys and mesh.keys.theft_note)
        self._update_unverified()
        self._faults: tuple[str, ...] = ()
        """Why this node does not use the pushed file; see `RunningConfig.faults`."""
        self._reported = RunningConfig()
        """The `running_config` that all members were told last."""
        self._migrated: PushedFile | None = None
        """The result of `migrated_push` for the last push that was read."""
        self._compared: object = None
        """The inputs of the last `_report_files`, so that the same work is not done again."""
        self._replies: dict[bytes, ProposalReply] = {}
        """This node's latest reply to each recent proposal, by the id of the push."""
        self._effects = PushEffects()
        """What the proposal that was loaded last would change at this node."""
        self._push_lock = trio.Lock()
        """Held from reading the record until the push is applied, so that pushes stay in order."""
        self._wakeup = trio.Event()
        """The event that `wake` sets, and then replaces."""
        self._first_round_done = trio.Event()
        """Set once `_follow_pushes` has completed a round, even if it refused the agreed file."""
        self._nursery: trio.Nursery | None = None
        self.agreed = AgreedFile()
        self.peer_configs: dict[NodeName, RunningConfig] = {}
        self.peer_token_fingerprints: dict[NodeName, bytes] = {}
        self.files = FileReports(mesh, on_report=self._wake_if_behind)
        self.tables = TableComparison(mesh, self._own_table_digests())
        self.on_reply: Notification[NodeName, ProposalReply] = Notification()
        self.on_effects: Notification[NodeName, PushEffects] = Notification()
        self.on_running_config: Notification[()] = Notification()
        self.rotator: LateBound[RotationFollower] = LateBound()
        self.may_have_missed_rotation = False
        mesh.broadcasts.handle(RUNNING_CONFIG, self._receive_running)
        mesh.broadcasts.handle(TOKEN_FINGERPRINT, self.peer_token_fingerprints.__setitem__)
        mesh.broadcasts.handle(PROPOSAL, self._receive_proposal, on_refused=self._refuse_proposal)
        mesh.broadcasts.handle(
            PROPOSAL_REPLY, lambda sender, reply: self.on_reply.notify(sender, reply)
        )
        mesh.broadcasts.handle(
            EFFECTS, lambda sender, effects: self.on_effects.notify(sender, effects)
        )
        mesh.best_effort.watch(opened=self._broadcast_running, closed=self._forget_peer)

    @property
    def running_config(self) -> RunningConfig:
        """The configuration that this node runs with."""
        number = self._record.applied.number
        if self.agreed.file is not None:
            # The recorded number may be from another cluster, which has had more pushes.
            number = self.agreed.number if self.is_current else min(number, self.agreed.number - 1)
        return RunningConfig(number, self.file.digest, self._faults)

    @property
    def is_current(self) -> bool:
        """Whether this node has applied the push in force, whatever it has reloaded since."""
        file = self.agreed.file
        return file is not None and file.ident in self._record.applied.idents

    @property
    def token_fingerprint(self) -> bytes:
        """The fingerprint of this node's admin token; empty if it has none."""
        token = self._reloader.credentials.admin_token
        return hmac.digest(token.encode(), b"meshlb admin token", "sha256")[:4] if token else b""

    def compare_tables(self) -> None:
        """Give `tables` the digests of the tables and the Redis password now in force."""
        self.tables.set_own_digests(self._own_table_digests())

    def _own_table_digests(self) -> Digests:
        """Return a digest for each TOML table, and for the Redis password if Redis is in use."""
        if "redis" not in self.file.table_digests:
            return self.file.table_digests
        password = (self._reloader.credentials.redis_password or "").encode()
        fingerprint = hmac.digest(password, b"meshlb redis password", "sha256")[:4]
        return {**self.file.table_digests, REDIS_PASSWORD: fingerprint}

    async def run(self) -> None:
        """Apply pushes and vote on proposals until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                # If a bug ends `_follow_pushes`, it is restarted, and running trials go on.
                await keep_running(COMPONENT, self._follow_pushes)
        finally:
            self._nursery = None

    async def _follow_pushes(self) -> None:
        """Converge on the record after each `wake`, and at intervals."""
        while True:
            # Take the event first, so that a `wake` during this round is not lost.
            wakeup = self._wakeup
            try:
                wait_s = await self._converge()
                await self.rotator.get().follow_rotations()
                self._first_round_done.set()
            except ValuesError, StoreError:
                # The node is starting or cut off, which is reported elsewhere.
                wait_s = READ_RETRY_S
            with trio.move_on_after(wait_s):
                await wakeup.wait()

    async def _converge(self) -> float:
        """Apply a missed push, or note what has replaced it; return the time until the next check.

        Raises:
            ValuesError, StoreError: the record cannot be read now.
        """
        async with self._push_lock:
            # This needs no majority, so the members learn of a reload in any case.
            await self._report_files()
            await self.read_agreed()
            await self._adopt_earlier_record()
        if self._is_behind:
            self._broadcast_if_changed()
            await self._wait_for_reports()
            # A credential that is newer than the pushed one is recognised by its history.
            await self.rotator.get().follow_rotations()
            try:
                async with self._push_lock:
                    await self.read_agreed()
                    with as_config_errors():
                        await self._catch_up()
            except ConfigError as error:
                await self._report_refusal(error)
                return APPLY_RETRY_S
        async with self._push_lock:
            await self._report_files()
            self._broadcast_if_changed()
            await self._note_superseded()
        return READ_RETRY_S if self._record.is_unverified else CHECK_EVERY_S

    @property
    def _is_locked_down(self) -> bool:
        return self._mesh.keys is not None and self._mesh.keys.is_locked_down

    def _update_unverified(self, *, is_withdrawn: bool = False) -> None:
        """Record whether the last push may be a thief's, which can outlast the lockdown.

        Args:
            is_withdrawn: the last push has been withdrawn or verified since the lockdown ended.
        """

        def save() -> None:
            try:
                self._record.save()
            except StoreError as error:
                _log.error("cannot record whether the last push is trusted", reason=str(error))

        is_unverified = self._is_locked_down or (self._record.is_unverified and not is_withdrawn)
        if is_unverified != self._record.is_unverified:
            self._record.is_unverified = is_unverified
            self._mesh.disk.submit("pushed", save)

    def _refuse_in_lockdown(self) -> None:
        if self._is_locked_down:
            raise ConfigError([LOCKED_DOWN_MESSAGE])

    async def wait_until_caught_up(self) -> None:
        """Delay a node's start, for a limited time, if it may have missed a push or a rotation."""
        applied = self._record.applied
        is_behind = any(
            other.number > applied.number for other in self.peer_configs.values()
        ) or not self.files.applied_by_peers() <= {*applied.idents}
        if is_behind or self.may_have_missed_rotation:
            with trio.move_on_after(CATCH_UP_S_MAX):
                await self._first_round_done.wait()

    def now_ms(self) -> int:
        """Return the time of the clock that all members share."""
        return self._values.clock_ms()

    async def update_agreed(
        self, step: Callable[[AgreedFile], AgreedFile | None]
    ) -> AgreedFile | None:
        """Apply `step` to the replicated record, and return its result.

        `step` returns the new record, or None to make no change. A node in a minority can neither
        read nor change the record. After `keys rotate --stolen`, each change first withdraws a push
        that may be the thief's, until a change that began after the lockdown succeeds.

        Raises:
            ValuesError: the change is impossible now, but may still take effect later.
        """
        self._update_unverified()
        keys = self._mesh.keys
        will_verify = self._record.is_unverified and not self._is_locked_down

        def apply_step(stored: Value | None) -> tuple[Value | None, AgreedFile | None]:
            """Return (the value to store, the result for the caller)."""
            self._values.refuse_if_alone()
            before = AgreedFile() if stored is None else common_file.unpack(stored.data)
            trusted = before
            if keys is not None and self._record.is_unverified:
                trusted = common_file.forget_untrusted_pushes(before, keys.replacement_secret)
            after = step(trusted)
            to_store = after or trusted  # A withdrawal is stored even if `step` changes nothing.
            return stored if to_store == before else Value(common_file.pack(to_store), 0), after

        agreed = await self._values.change(KEY, apply_step)
        self._update_unverified(is_withdrawn=will_verify)
        if keys is not None and not self._record.is_unverified:
            # The note of the theft is no longer needed once the last push is trusted.
            keys.drop_theft_note()
        return agreed

    async def read_agreed(self) -> AgreedFile:
        """Return the replicated record of pushes, and also store it in `agreed`.

        Raises:
            ValuesError, StoreError: the record cannot be read now.
        """
        agreed = await self.update_agreed(lambda agreed: agreed)
        assert agreed is not None
        self.agreed = agreed
        return agreed

    def wake(self) -> None:
        """Have the replicated record read again soon, as it may have changed."""
        self._wakeup.set()
        self._wakeup = trio.Event()

    def on_file_changed(self) -> None:
        """Tell the members that this node has applied another file, or has reloaded its file."""
        self._update_unverified()
        self.file.mark_applied()
        self.compare_tables()
        self._applier.is_only_saved = False
        self._faults = ()
        self._broadcast_running()
        self.wake()  # Whatever kept this node from applying the last push may be gone.

    # Messages between members --------------------------------------------------------------

    def _forget_peer(self, peer: NodeName) -> None:
        self.peer_configs.pop(peer, None)
        self.peer_token_fingerprints.pop(peer, None)
        self.files.forget(peer)

    def broadcast_token(self, to: NodeName | None = None) -> None:
        """Send the fingerprint of this node's admin token to the member `to`; None: to all."""
        self._mesh.best_effort.post(TOKEN_FINGERPRINT, self.token_fingerprint, to=to)

    def _broadcast_running(self, to: NodeName | None = None) -> None:
        self.broadcast_token(to)
        self.files.send(to)
        running = self.running_config
        if to is None:
            self._reported = running
        self._mesh.best_effort.post(RUNNING_CONFIG, running, to=to)
        self.on_running_config.notify()

    def _report_faults(self, faults: tuple[str, ...]) -> None:
        """Tell the members why this node does not run the push in force."""
        self._faults = faults
        self._broadcast_running()

    def _broadcast_if_changed(self) -> None:
        if self.running_config != self._reported:
            self._broadcast_running()

    def _receive_running(self, sender: NodeName, running: RunningConfig) -> None:
        self.peer_configs[sender] = running
        self.on_running_config.notify()
        if running.number > self.running_config.number:
            self.wake()  # This node has missed a push.

    def _wake_if_behind(self, report: FilesReport) -> None:
        """Check the record if a member has applied another push, or has superseded files."""
        noted = {} if self.agreed.file is None else dict(self.agreed.file.superseded)
        is_other_push = report.ident and report.ident not in self._record.applied.idents
        if is_other_push or not report.superseded_names <= noted.keys():
            self.wake()

    def propose(self, ident: bytes, *, is_forced: bool, is_for_upgrade: bool) -> None:
        """Ask all live members, including this node, to try out the push `ident` and to vote.

        A member that has got the request before repeats its reply, and looks up the decision.
        """
        proposal = FileProposal(ident, is_forced, is_for_upgrade)
        self._mesh.best_effort.post(PROPOSAL, proposal)
        self._receive_proposal(self.name, proposal)

    def _receive_proposal(self, sender: NodeName, proposal: FileProposal) -> None:
        """Reply to a proposed file; if it was tried out before, look up what was decided."""
        if self._nursery is None:
            return  # `run` is not running. The coordinator repeats its request.
        if proposal.ident in self._replies:
            self.wake()
            self._send_reply(sender, self._replies[proposal.ident])
            return
        self._reply(sender, ProposalReply(proposal.ident, FileVote.TRYING))
        self._nursery.start_soon(run_once, COMPONENT, self._try_out, sender, proposal)

    def _refuse_proposal(self, sender: NodeName, proposal: FileProposal) -> None:
        """Vote against a proposal that arrives during a lockdown."""
        self._send_reply(
            sender, ProposalReply(proposal.ident, FileVote.REFUSED, (LOCKED_DOWN_MESSAGE,))
        )

    def _reply(self, coordinator: NodeName, reply: ProposalReply) -> None:
        """Send a reply to the coordinator, and remember it in case the request is repeated."""
        keep_newest(self._replies, reply.ident, reply, REPLIES_MAX)
        self._send_reply(coordinator, reply)

    def _send_reply(self, coordinator: NodeName, reply: ProposalReply) -> None:
        if coordinator == self.name:
            self.on_effects.notify(coordinator, self._effects)
            self.on_reply.notify(coordinator, reply)
        else:
            if self._effects.ident == reply.ident:
                self._mesh.best_effort.post(EFFECTS, self._effects, to=coordinator)
            self._mesh.best_effort.post(PROPOSAL_REPLY, reply, to=coordinator)

    # A proposed file -----------------------------------------------------------------------

    async def _try_out(self, coordinator: NodeName, proposal: FileProposal) -> None:
        """Take part in a push; any error is a vote against it."""
        ident = proposal.ident
        try:
            async with self._push_lock:
                with as_config_errors():
                    await self._vote_and_apply(coordinator, proposal)
        except ConfigError as error:
            self._reply(
                coordinator, ProposalReply(ident, FileVote.REFUSED, truncate_errors(error.faults))
            )
        self.wake()

    async def _vote_and_apply(self, coordinator: NodeName, proposal: FileProposal) -> None:
        """Prepare a reload with the proposed file, vote for it, and carry out the decision."""
        ident, is_forced, is_for_upgrade = proposal
        self._refuse_in_lockdown()
        agreed = await self.read_agreed()
        file = agreed.proposed
        if file is None or file.ident != ident:
            raise ConfigError(["the push was withdrawn"])
        await self._adopt_earlier_record()
        await in_push_thread(
            partial(self._applier.refuse_to_overwrite_edits, agreed, file, is_forced=is_forced)
        )
        file_changes = await self._applier.proposed_changes(agreed, file, is_forced=is_forced)

        def examine(settings: Settings) -> None:
            files = read_named_files(settings)
            self._effects = effects_of(
                file, self.file, self._reloader, settings, files, file_changes
            )
            if not is_forced:
                _refuse_certificates_of_other_sites(self._reloader.files, files)

        async def vote_and_wait() -> AgreedFile | None:
            self._reply(coordinator, ProposalReply(ident, FileVote.GOOD))
            return await self._wait_for_decision(file)

        needs_upgrade = await self._applier.prepare_and_apply(
            file,
            file.content,
            file_changes,
            vote_and_wait,
            examine=examine,
            is_for_upgrade=is_for_upgrade,
        )
        if needs_upgrade:
            self._report_faults((NEEDS_UPGRADE_MESSAGE,))

    async def check(self, file: PushedFile, *, is_forced: bool) -> None:
        """Validate a file that an operator wants to push; raise `ConfigError` if it is invalid."""
        await self._applier.check(self.agreed, file, is_forced=is_forced)

    async def _wait_for_decision(self, file: PushedFile) -> AgreedFile | None:
        """Wait for the decision on `file`, and return the replicated record if it is committed.

        Return None if the push was aborted, or if the decision could not be read in time.
        """
        give_up_at = trio.current_time() + HOLD_S_MAX
        while True:
            wakeup = self._wakeup
            try:
                agreed = await self.read_agreed()
                if agreed.proposed is not None and agreed.proposed.ident == file.ident:
                    remaining_s = (agreed.until_ms - self.now_ms()) / 1_000
                    give_up_at = trio.current_time() + max(remaining_s, 0) + HOLD_S_MAX
                    # Drop a proposal that has expired, or whose coordinator (`asked`) is gone.
                    if remaining_s <= 0 or file.asked not in (*self._mesh.live_peers(), self.name):
                        await self.update_agreed(
                            lambda current: common_file.abort_push(current, file.ident)
                        )
                        continue
                elif agreed.file is not None and agreed.file.ident == file.ident:
                    return agreed
                else:
                    return None
            except ValuesError, StoreError:
                if trio.current_time() >= give_up_at:
                    return None
            with trio.move_on_after(DECISION_POLL_S):
                await wakeup.wait()

    # Converging on the record --------------------------------------------------------------

    @property
    def _is_behind(self) -> bool:
        """Whether this node has to apply the push in force."""
        return self.agreed.file is not None and not (self.is_current or self._is_locked_down)

    async def _readable(self, file: PushedFile) -> PushedFile:
        """Return `file` without the lines of 0.10.0 that this release refuses."""
        if self._migrated is None or self._migrated.ident != file.ident:
            self._migrated = await in_push_thread(migrated_push, file)
        return self._migrated._replace(superseded=file.superseded)

    async def _adopt_earlier_record(self) -> None:
        """Complete the record on disk if 0.10.0 has applied the push in force at this node."""
        agreed = self.agreed
        applied = self._record.applied
        if agreed.file is None or applied.idents or applied.number != agreed.number:
            return
        file = await self._readable(agreed.file)
        if applied.digest in (agreed.file.digest, file.digest):
            await in_push_thread(self._record.mark_applied, agreed, file)

    async def _report_files(self) -> None:
        """Tell the members in which files this node differs from the push that it has applied."""
        pushed = self.agreed.file
        if pushed is None or not self.is_current or self._faults or self._is_locked_down:
            self._compared = None
            self.files.set_own(FilesReport())
            return
        inputs = pushed.ident, self.file.digest, self._reloader.files, self._reloader.settings
        if inputs == self._compared:
            return
        file = await self._readable(pushed)
        if self.file.digest != file.digest == await in_push_thread(self.file.digest_on_disk):
            return  # The files in force are older than the push, and do not supersede it.
        others = await self._other_files(file) + await in_push_thread(
            partial(
                files_left_behind,
                self.agreed,
                self.file.path.absolute().parent,
                self._reloader.files,
                watches_certificates=self._reloader.settings.node.watch_certificates,
            )
        )
        self._compared = inputs
        self.files.set_own(FilesReport(pushed.ident, others))

    async def _other_files(self, file: PushedFile) -> tuple[OtherFile, ...]:
        return await in_push_thread(
            partial(
                other_files,
                file,
                self.file,
                self._reloader.files,
                self._record.applied.attachments,
                watches_certificates=self._reloader.settings.node.watch_certificates,
            )
        )

    async def _note_superseded(self) -> None:
        """Note in the record which files of the push a reload has replaced at this node."""
        file = self.agreed.file
        report = self.files.own
        if file is None or file.ident != report.ident:
            return
        if names := sorted(report.superseded_names - dict(file.superseded).keys()):
            step = partial(
                common_file.note_superseded, ident=file.ident, names=names, node=self.name
            )
            self.agreed = await self.update_agreed(step) or self.agreed
            _log.info(
                "files of the last push are superseded by those of this node",
                number=self.agreed.number,
                files=names,
            )
            self.files.send()  # The members read the record again.

    @property
    def _lacks_reports(self) -> bool:
        """Whether a live member that serves clients has not said which files it runs."""
        live = {member.name for member in self._mesh.proxies() if member.is_live}
        return any(
            (running := self.peer_configs.get(name)) is None
            # A member that has just started has not compared its files with the record yet.
            or (
                running.number >= self.agreed.number
                and not running.faults
                and self.files.of_peers.get(name) == FilesReport()
            )
            for name in live - {self.name}
        )

    async def _wait_for_reports(self) -> None:
        """Wait for the members' reports, as one may have reloaded without a majority to note it."""
        with trio.move_on_after(REPORTS_S_MAX):
            while self._lacks_reports:  # noqa: ASYNC110 - a report or a member's death ends it
                await trio.sleep(REPORTS_POLL_S)

    def _may_be_superseded(self, pushed: PushedFile, file: PushedFile) -> bool:
        """Return whether the main file may have been replaced without a note, which 0.10.0 omits.

        `file` is the migrated form of `pushed`.
        """
        runs_push = [
            running.digest in (pushed.digest, file.digest)
            or running.faults == (NEEDS_UPGRADE_MESSAGE,)
            for running in self.peer_configs.values()
            if running.number >= self.agreed.number
        ]
        return not all(runs_push) or not (runs_push or pushed.is_tracked)

    async def _catch_up(self) -> None:
        """Apply the files of the push in force that no reload has superseded.

        Raises:
            ConfigError: this node cannot apply them.
        """
        agreed = self.agreed
        if agreed.file is None or not self._is_behind:
            return  # Another push has arrived meanwhile.
        file = await self._readable(agreed.file)
        superseded = self.files.superseded_at_peers(file.ident) | dict(file.superseded)
        file = file._replace(superseded=tuple(superseded.items()))
        keeps_main_file = MAIN_FILE_LABEL in superseded
        is_running_it = self.file.digest == file.digest
        if not (keeps_main_file or is_running_it) and self._may_be_superseded(agreed.file, file):
            if self._faults != (SKIPPED_MESSAGE,):
                _log.info(
                    "pushed configuration skipped: too few members run it", number=agreed.number
                )
                self._faults = (SKIPPED_MESSAGE,)
            return

        is_confirmed = file.is_tracked or file.ident in self.files.applied_by_peers()
        file_changes = await in_push_thread(
            self._applier.missed_changes, agreed, file, is_confirmed
        )
        differing = {other.name for other in await self._other_files(file)}
        if not file_changes and differing <= superseded.keys():
            # The node already runs all that it has to, so no reload is needed.
            if keeps_main_file:
                await in_push_thread(self._record.mark_applied, agreed, file)
            else:
                await self._applier.write_or_log(
                    agreed, file, file.content, Drafts(self.file.path, {})
                )
            self._faults = ()
            return

        async def already_committed() -> AgreedFile:
            return agreed

        content = await in_push_thread(self._applier.main_content_for, file)
        needs_upgrade = await self._applier.prepare_and_apply(
            file, content, file_changes, already_committed, is_for_upgrade=True
        )
        if needs_upgrade:
            self._report_faults((NEEDS_UPGRADE_MESSAGE,))

    async def _report_refusal(self, error: ConfigError) -> None:
        """Log why this node cannot apply the push in force, and tell the members."""
        faults = truncate_errors(("this node refuses it", *error.faults))
        if faults != self._faults:
            _log.error(
                "keeping the previous configuration: this node cannot apply the pushed one",
                number=self.agreed.number,
                faults=faults,
            )
            self._report_faults(faults)
        if isinstance(error, PartlyAppliedError):
            # The applied part has called `wake`, so `_follow_pushes` would retry without a pause.
            await trio.sleep(APPLY_RETRY_S)


def _refuse_certificates_of_other_sites(old: NamedFiles, new: NamedFiles) -> None:
    """Raise `ConfigError` if a new certificate has none of the names of the one in force."""
    faults = [
        f"{fault}. Push the right files; or use --force if the site has changed its name"
        for path, file in new.items()
        if file.server_certificate
        and old.get(path, file).digest != file.digest
        and (fault := why_other_site(path, old[path].server_certificate, file.server_certificate))
    ]
    if faults:
        raise ConfigError(faults)
