"""Each member's side of `meshlb push`, which gives all nodes the same configuration file.

A push is a two-phase commit, which `meshlb.node.config.pushing` coordinates. Each node tries out
the proposed file: it prepares a reload, and votes. The decision is stored in a replicated value,
that is, a record on which a majority agrees. A node keeps what it has prepared until then, so that
all nodes switch at the same time.

A node that missed the decision reads that value as soon as it is back, and applies the push, unless
the members have reloaded other files since. A file that it cannot apply changes nothing, and is
reported.

After `keys rotate --stolen`, the node is in lockdown while it replaces the stolen cluster secrets,
and refuses pushes. The last push may be the thief's, so it is unverified until
`PushParticipant.update_agreed` has withdrawn or verified it after the lockdown.

Spec: protocol/spec/broadcast.md, B19 to B21, and B121.
"""

import enum
import hmac
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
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
from meshlb.config.dns_command import check_push
from meshlb.config.drafts import DraftPath, Drafts, FileChange
from meshlb.config.file import ConfigFile, why_not_written
from meshlb.config.loader import load
from meshlb.core.configuration import common_file
from meshlb.core.configuration.common_file import AgreedFile, PushedFile
from meshlb.core.consensus.value import OWN_KEYS, Value
from meshlb.core.majorities import majority_of
from meshlb.errors import ConfigError, NoMajorityError, StoreError, ValuesError
from meshlb.files.disk_threads import in_own_thread
from meshlb.hooks import LateBound, Notification
from meshlb.model import NodeName
from meshlb.net.containment import keep_running, run_once
from meshlb.node.config.comparison import REDIS_PASSWORD, Digests, TableComparison
from meshlb.node.config.push_effects import EFFECTS, PushEffects, effects_of
from meshlb.node.config.pushed_files import attachment_writes, missed_attachment_writes
from meshlb.node.config.pushed_includes import edited_since, include_changes_for, is_edited_after
from meshlb.node.config.reloading import COMPONENT, PartlyAppliedError, Reloader, as_config_errors
from meshlb.node.config.stored_push import migrated_push
from meshlb.store.files import ClusterFile
from meshlb.wire.seal import ClusterLabel
from meshlb.wire.topics import PayloadCodec, Topic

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
"""The message of a node that skips a push which it has missed."""

THREADS_MAX: Final = 4
"""How many threads pushes may hold; on a disk that hangs, each holds one."""

_log = structlog.get_logger("meshlb.configuration")
_in_thread: Final = partial(in_own_thread, limiter=trio.CapacityLimiter(THREADS_MAX))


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
    """The number of the push that the node applied or skipped last; 0 if there was none."""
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

_PUSH_RECORD_CODEC: Final = PayloadCodec(tuple[int, bytes])

_UNVERIFIED_PREFIX: Final = b"doubted "
"""The prefix of the saved digest while the last push is unverified: secrets were stolen, and the
push has not been withdrawn yet.
"""

_SKIPPED_DIGEST: Final = b"skipped"
"""The digest that is recorded for a skipped push, whose attachments the node still lacks."""


def push_record_file(folder: Path, label: ClusterLabel) -> ClusterFile[tuple[int, bytes]]:
    """Return the file that holds the number and digest of the last applied or skipped push."""
    return ClusterFile(
        folder,
        "pushed",
        label,
        pack=_PUSH_RECORD_CODEC.pack,
        unpack=_PUSH_RECORD_CODEC.unpack,
        remedy="remove it: the node then fetches the most recently pushed configuration",
    )


def _load_push_record(push_record: ClusterFile[tuple[int, bytes]]) -> tuple[int, bytes] | None:
    """Return the saved (number, digest) of the last push; None if there is no usable record.

    A damaged record is no error, as the node then just fetches the pushed configuration again.
    """
    try:
        return push_record.load()
    except StoreError as error:
        _log.warning(
            "cannot read the record of the last push; fetching the pushed configuration again",
            reason=str(error),
        )
        return None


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
        push_record: ClusterFile[tuple[int, bytes]],
        backup_folder: Path,
    ) -> None:
        """Listen to the other members in `mesh`; `run` starts to apply the pushes.

        Args:
            mesh: the connection to the other members.
            file: the configuration file of this node.
            values: the cluster's replicated values, one of which holds the pushed file.
            reloader: applies new settings to this node.
            push_record: the record on disk of the push that this node applied or skipped last.
            backup_folder: the directory for backup copies that cannot be saved next to `file`.
        """
        self.name = mesh.name
        self.file = file
        self._values = values
        self._reloader = reloader
        self._push_record = push_record
        self._backup_folder = backup_folder
        self._mesh = mesh
        # Without a record, a note that secrets were stolen makes the last push unverified.
        number, digest = _load_push_record(push_record) or (
            0,
            _UNVERIFIED_PREFIX if mesh.keys and mesh.keys.theft_note else b"",
        )
        self._handled_push = number, digest.removeprefix(_UNVERIFIED_PREFIX)
        """The (number, digest) of the last push that this node has written to disk, or has skipped
        for good; see `_SKIPPED_DIGEST`.
        """
        self._is_unverified = digest.startswith(_UNVERIFIED_PREFIX)
        """Whether the last push may have been made with a stolen cluster secret."""
        self._save_lock = threading.Lock()
        self._update_unverified()
        self._faults: tuple[str, ...] = ()
        """Why this node does not use the pushed file; see `RunningConfig.faults`."""
        self._reverted_push_number = 0
        """The number of the last push that all reporting members reverted to this node's file."""
        self._replies: dict[bytes, ProposalReply] = {}
        """This node's latest reply to each recent proposal, by the id of the push."""
        self._effects = PushEffects()
        """What the proposal that was loaded last would change at this node."""
        self._drafts_lock = trio.Lock()
        """Held while drafts exist: the new contents of files, written next to them before the
        decision.
        """
        self._pushes_on_trial: set[bytes] = set()
        """The ids of the pushes that this node is trying out."""
        self._wakeup = trio.Event()
        """The event that `wake` sets, and then replaces."""
        self._first_round_done = trio.Event()
        """Set once `_follow_pushes` has completed a round, even if it refused the agreed file."""
        self._nursery: trio.Nursery | None = None
        self.agreed = AgreedFile()
        self.peer_configs: dict[NodeName, RunningConfig] = {}
        self.peer_token_fingerprints: dict[NodeName, bytes] = {}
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
        return RunningConfig(self._handled_push[0], self.file.digest, self._faults)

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
        """Apply each push that this node has missed; check after `wake`, and at intervals."""
        while True:
            # Take the event first, so that a `wake` during this round is not lost.
            wakeup = self._wakeup
            try:
                agreed = await self.read_agreed()
                if self._is_behind(agreed) and self._lacks_reports:
                    # What the other members run decides whether the missed push still applies.
                    await self._wait_for_reports()
                    agreed = await self.read_agreed()
                wait_s = READ_RETRY_S if self._is_unverified else CHECK_EVERY_S
                if self._is_behind(agreed) and not await self._handle_missed_push(agreed):
                    wait_s = APPLY_RETRY_S
                await self.rotator.get().follow_rotations()
                self._first_round_done.set()
            except ValuesError, StoreError:
                # The node is starting or cut off, which is reported elsewhere.
                wait_s = READ_RETRY_S
            with trio.move_on_after(wait_s):
                await wakeup.wait()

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
                self._save_handled_push()
            except StoreError as error:
                _log.error("cannot record whether the last push is trusted", reason=str(error))

        is_unverified = self._is_locked_down or (self._is_unverified and not is_withdrawn)
        if is_unverified != self._is_unverified:
            self._is_unverified = is_unverified
            self._mesh.disk.submit("pushed", save)

    def _save_handled_push(self) -> None:
        with self._save_lock:  # A push saves in another thread.
            number, digest = self._handled_push
            self._push_record.save(
                (number, _UNVERIFIED_PREFIX + digest if self._is_unverified else digest)
            )

    def _refuse_in_lockdown(self) -> None:
        if self._is_locked_down:
            raise ConfigError([LOCKED_DOWN_MESSAGE])

    async def wait_until_caught_up(self) -> None:
        """Delay a node's start, for a limited time, if it may have missed a push or a rotation."""
        is_behind = any(
            other.number > self._handled_push[0] for other in self.peer_configs.values()
        )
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
        will_verify = self._is_unverified and not self._is_locked_down

        def apply_step(stored: Value | None) -> tuple[Value | None, AgreedFile | None]:
            """Return (the value to store, the result for the caller)."""
            if self._values.is_alone:
                raise NoMajorityError("this node is cut off from the majority")
            before = AgreedFile() if stored is None else common_file.unpack(stored.data)
            trusted = before
            if keys is not None and self._is_unverified:
                trusted = common_file.forget_untrusted_pushes(before, keys.replacement_secret)
            after = step(trusted)
            to_store = after or trusted  # A withdrawal is stored even if `step` changes nothing.
            return stored if to_store == before else Value(common_file.pack(to_store), 0), after

        agreed = await self._values.change(KEY, apply_step)
        self._update_unverified(is_withdrawn=will_verify)
        if keys is not None and not self._is_unverified:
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
        self._faults = ()
        self._broadcast_running()
        self.wake()  # Whatever kept this node from applying the last push may be gone.

    # Messages between members --------------------------------------------------------------

    def _forget_peer(self, peer: NodeName) -> None:
        self.peer_configs.pop(peer, None)
        self.peer_token_fingerprints.pop(peer, None)

    def broadcast_token(self, to: NodeName | None = None) -> None:
        """Send the fingerprint of this node's admin token to the member `to`; None: to all."""
        self._mesh.best_effort.post(TOKEN_FINGERPRINT, self.token_fingerprint, to=to)

    def _broadcast_running(self, to: NodeName | None = None) -> None:
        self.broadcast_token(to)
        self._mesh.best_effort.post(RUNNING_CONFIG, self.running_config, to=to)
        self.on_running_config.notify()

    def _receive_running(self, sender: NodeName, running: RunningConfig) -> None:
        self.peer_configs[sender] = running
        self.on_running_config.notify()
        if running.number > self._handled_push[0]:
            self.wake()  # This node has missed a push.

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
        self._pushes_on_trial.add(ident)
        try:
            with as_config_errors():
                await self._vote_and_apply(coordinator, proposal)
        except ConfigError as error:
            self._reply(
                coordinator, ProposalReply(ident, FileVote.REFUSED, truncate_errors(error.faults))
            )
        finally:
            self._pushes_on_trial.discard(ident)
        self.wake()

    async def _vote_and_apply(self, coordinator: NodeName, proposal: FileProposal) -> None:
        """Prepare a reload with the proposed file, vote for it, and carry out the decision."""
        ident, is_forced, is_for_upgrade = proposal
        self._refuse_in_lockdown()
        agreed = await self.read_agreed()
        file = agreed.proposed
        if file is None or file.ident != ident:
            raise ConfigError(["the push was withdrawn"])
        await _in_thread(
            partial(self._refuse_to_overwrite_edits, agreed, file, is_forced=is_forced)
        )
        file_changes = await self._file_changes(agreed, file, is_forced=is_forced)

        async def vote_and_wait() -> AgreedFile | None:
            self._reply(coordinator, ProposalReply(ident, FileVote.GOOD))
            return await self._wait_for_decision(file)

        await self._prepare_and_apply(
            file, file_changes, vote_and_wait, is_for_upgrade=is_for_upgrade
        )

    async def _prepare_and_apply(
        self,
        file: PushedFile,
        file_changes: Mapping[Path, FileChange],
        await_decision: Callable[[], Awaitable[AgreedFile | None]],
        *,
        is_for_upgrade: bool,
    ) -> None:
        """Prepare a reload with the pushed `file`, and apply it if the push is committed.

        Args:
            file_changes: the changes on disk for the files that come with the push.
            await_decision: is awaited once all is prepared. It returns the replicated record if the
                push is committed, and None if it is not.

        Raises:
            ConfigError: this node cannot apply the file; nothing has changed.
        """
        # A spare copy of the main file lets the next start finish the push after a crash.
        spare_copy = (
            await _in_thread(self.file.recovery_copy_for, file.content) if file_changes else {}
        )
        is_committed = False
        async with self._write_drafts({**spare_copy, **file_changes}) as drafts:

            async def write_if_committed() -> bool:
                nonlocal is_committed
                if (agreed := await await_decision()) is not None:
                    is_committed = True
                    await self._write_or_log(agreed, drafts)
                return is_committed

            def load_pushed_settings() -> Settings:
                self._refuse_in_lockdown()  # A reload that ran first may have begun a lockdown.
                settings = self.file.load(file.content, has_drafts=bool(file_changes))
                # A push must not change which program the node runs (`dns_command`), or what that
                # does.
                check_push(self._reloader.settings, settings, self.file.path, file_changes)
                self._effects = effects_of(file, self.file, self._reloader, settings, file_changes)
                return settings

            handled_before = self._handled_push
            try:
                await self._reloader.try_pushed_settings(
                    load_pushed_settings, write_if_committed, is_for_upgrade=is_for_upgrade
                )
            except ConfigError:
                if is_committed:
                    # The file is written, but not in force. Make `_follow_pushes` try it again.
                    self._handled_push = handled_before
                raise
        if is_committed:  # The digest does not show that: an earlier push may have had this file.
            self._report_if_upgrade_needed(file)

    @asynccontextmanager
    async def _write_drafts(self, file_changes: Mapping[Path, FileChange]) -> AsyncIterator[Drafts]:
        """Write the new contents as drafts, hidden next to their files, while the context lasts.

        Raises:
            ConfigError: a draft cannot be written; the text says what to do.
        """
        drafts = Drafts(self.file.path, file_changes)
        # The drafts of a dry run, which may just be ending, have the same names.
        async with self._drafts_lock if file_changes else nullcontext():
            try:
                try:
                    await _in_thread(drafts.write)
                except OSError as error:
                    folder = Path(error.filename or self.file.path).parent
                    raise ConfigError([why_not_written(folder, error)]) from error
                yield drafts
            finally:
                with trio.CancelScope(shield=True):
                    await _in_thread(drafts.clean_up)

    async def check(self, file: PushedFile, *, is_forced: bool) -> None:
        """Validate a file that an operator wants to push, with the files that come with it.

        Raises:
            ConfigError: the configuration is invalid.
        """
        path = self.file.path
        try:
            file_changes = await self._file_changes(self.agreed, file, is_forced=is_forced)
        except ConfigError:
            return  # These errors concern this node's disk. Each node reports those in its vote.
        async with self._write_drafts(file_changes):
            # Through a `DraftPath`, the loader reads the drafts in place of the files.
            await _in_thread(load, DraftPath(path) if file_changes else path, file.content)

    async def _file_changes(
        self, agreed: AgreedFile, file: PushedFile, *, is_forced: bool
    ) -> Mapping[Path, FileChange]:
        """Return the changes on disk for the files that `file` refers to or includes."""
        previous_attachments = {} if agreed.file is None else agreed.file.attachments
        number = agreed.number + 1
        attachment_changes = await _in_thread(
            partial(
                attachment_writes,
                self.file.path,
                file,
                number,
                previous_attachments=previous_attachments,
                is_forced=is_forced,
                lacks_previous_push=self._lacks_last_push(agreed),
            )
        )
        include_changes = await _in_thread(
            partial(
                include_changes_for,
                self.file.path,
                file,
                number,
                previous_push=agreed.file,
                is_forced=is_forced,
            )
        )
        overdue_writes = await _in_thread(self._overdue_attachment_writes, agreed, file)
        return {**overdue_writes, **attachment_changes, **include_changes}

    def _overdue_attachment_writes(
        self, agreed: AgreedFile, file: PushedFile
    ) -> Mapping[Path, FileChange]:
        """Return the attachments of `file` that this node lacks because it has missed pushes.

        `attachment_writes` takes their old content for a local edit, and would keep it. This
        blocks.
        """
        if agreed.file is None or not self._lacks_last_push(agreed):
            return {}
        never_missed = tuple(name for name in file.carried_over if name in agreed.file.carried_over)
        return missed_attachment_writes(
            self.file.path,
            file._replace(carried_over=never_missed),
            agreed.number + 1,
            has_previous_push=self._runs_push_before(agreed),
        )

    def _lacks_last_push(self, agreed: AgreedFile) -> bool:
        """Return whether this node has missed, refused or skipped the last push."""
        number, digest = self._handled_push
        return number < agreed.number or digest == _SKIPPED_DIGEST

    def _runs_push_before(self, agreed: AgreedFile) -> bool:
        """Return whether this node runs the push that directly precedes the last one."""
        # A push that the node has skipped counts as handled, but has another digest.
        return self._handled_push[0] == agreed.number - 1 and self.file.digest in agreed.earlier[:1]

    def _refuse_to_overwrite_edits(
        self, agreed: AgreedFile, file: PushedFile, *, is_forced: bool
    ) -> None:
        """Raise `ConfigError` if the file is unwritable, or has manual edits and is not forced."""
        if why_unwritable := self.file.why_unwritable:
            raise ConfigError([why_unwritable])
        is_from_push = self._is_from_push(agreed, self.file.digest_on_disk(), file)
        # The first push replaces any file without `--force`.
        if agreed.file is not None and not is_from_push and not is_forced:
            raise ConfigError(
                [
                    f"{path} was edited on that node after push {agreed.number}; --force"
                    " replaces it and keeps a copy next to it"
                    for path in edited_since(self.file.path, agreed.file)
                ]
            )

    def _is_from_push(self, agreed: AgreedFile, digest: bytes, file: PushedFile | None) -> bool:
        """Return whether `digest` is that of `file`, or of the last or an earlier push."""
        digests = [push.digest for push in (agreed.file, file) if push is not None]
        # `earlier` has the digests of the files that were in force before the last push.
        return digest in (*digests, self._handled_push[1], *agreed.earlier)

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

    # Catching up with a missed push --------------------------------------------------------

    def _is_behind(self, agreed: AgreedFile) -> bool:
        """Return whether there is a newer push that no running trial is about to apply."""
        file = None if self._is_locked_down else agreed.file
        return (
            file is not None
            and agreed.number > self._handled_push[0]
            and file.ident not in self._pushes_on_trial
        )

    @property
    def _lacks_reports(self) -> bool:
        """Whether a live member that serves clients has not reported its configuration."""
        live = {member.name for member in self._mesh.proxies() if member.is_live}
        return not live <= {self.name, *self.peer_configs}

    async def _wait_for_reports(self) -> None:
        with trio.move_on_after(REPORTS_S_MAX):
            while self._lacks_reports:  # noqa: ASYNC110 - a report or a member's death ends it
                await trio.sleep(REPORTS_POLL_S)

    async def _skip_if_outdated(self, agreed: AgreedFile, file: PushedFile) -> bool:
        """Decide whether to skip a missed push, because reloads have replaced it since.

        The members that once applied the push decide, by the files that they run now. If none of
        them is live, this node keeps its own file if that has changed since the push. See "A node
        that has missed a push" in protocol/guarantees.md.

        Returns:
            True if this node keeps its file; False if it should apply the push.
        """
        is_edited_since_push = await _in_thread(is_edited_after, self.file.path, file, agreed.at_ms)
        migrated_digest = (await _in_thread(migrated_push, file)).digest
        if not self._is_behind(agreed):
            return True  # A later push has arrived meanwhile.

        # A member that only waits for an upgrade is counted as running the pushed file. So is one
        # that runs it without the lines that this release refuses.
        their_digests = [
            file.digest
            if report.faults == (NEEDS_UPGRADE_MESSAGE,) or report.digest == migrated_digest
            else report.digest
            for report in self.peer_configs.values()
            if report.number >= agreed.number
        ]
        own_digest = self.file.digest
        if {*their_digests} == {own_digest}:
            self._reverted_push_number = agreed.number
        runs_own_file_alone = (
            their_digests
            and own_digest not in their_digests
            and self._reverted_push_number != agreed.number
        )
        if runs_own_file_alone and (
            not is_edited_since_push or self._is_from_push(agreed, own_digest, None)
        ):
            return False  # This node runs an even older file, to which no member has gone back.
        members_favour_push = common_file.should_adopt_push(
            file.digest, own=own_digest, others=their_digests
        )
        is_push_current = members_favour_push if their_digests else not is_edited_since_push
        if is_push_current:
            return False

        # Skip the push. Unless enough members run this node's file, the decision is provisional,
        # and is made again in the next round.
        previous_report = self.running_config
        self._faults = (SKIPPED_MESSAGE,)
        proxies = self._mesh.proxies()
        most_run_own_file = their_digests.count(own_digest) >= majority_of(
            sum(member.name != self.name for member in proxies)
        )
        have_all_reported = all(member.is_live for member in proxies) and not self._lacks_reports
        if most_run_own_file or (
            is_edited_since_push and own_digest in their_digests and have_all_reported
        ):
            # Record the push as handled: the members that know it is outdated may all be gone
            # later.
            self._handled_push = (agreed.number, _SKIPPED_DIGEST)
            self._faults = ()
        if self.running_config != previous_report:
            _log.info("pushed configuration skipped: too few members run it", number=agreed.number)
            self._broadcast_running()
            await _in_thread(self._save_handled_push)
        return True

    async def _handle_missed_push(self, agreed: AgreedFile) -> bool:
        """Apply or skip a push that this node has missed; return False if it cannot apply it."""
        file = agreed.file
        assert file is not None
        if self.file.digest != file.digest and await self._skip_if_outdated(agreed, file):
            return True

        def is_superseded() -> bool:
            """Return whether this node has applied a later push while this attempt has waited."""
            return self._handled_push[0] > agreed.number

        async def already_committed() -> AgreedFile | None:
            return None if is_superseded() else agreed

        try:
            with as_config_errors():
                file = await _in_thread(migrated_push, file)
                agreed = replace(agreed, file=file)
                path = self.file.path
                number = agreed.number
                find_include_changes = partial(
                    include_changes_for, path, file, number, previous_push=None, is_forced=True
                )
                find_attachment_writes = partial(
                    missed_attachment_writes,
                    path,
                    file,
                    number,
                    has_previous_push=self._runs_push_before(agreed),
                )
                file_changes = {
                    **await _in_thread(find_attachment_writes),
                    **await _in_thread(find_include_changes),
                }
                if is_superseded():
                    return True
                has_all_files = self.file.digest == file.digest and not file_changes
                # The digest leaves out attachments, which may be on disk without being in force.
                if has_all_files and self._reloader.loaded_at > agreed.at_ms / 1_000:
                    # The node already runs all that was pushed, so no reload is needed.
                    await self._write_or_log(agreed, Drafts(path, file_changes))
                    self._faults = ()
                    self._broadcast_running()
                    return True
                why_unwritable = await _in_thread(lambda: self.file.why_unwritable)
                if why_unwritable and not has_all_files:
                    raise ConfigError([why_unwritable])
                await self._prepare_and_apply(
                    file, file_changes, already_committed, is_for_upgrade=True
                )
        except ConfigError as error:
            if is_superseded():
                return True
            faults = truncate_errors(("this node refuses it", *error.faults))
            if faults != self._faults:
                _log.error(
                    "keeping the previous configuration: this node cannot apply the pushed one",
                    number=agreed.number,
                    faults=faults,
                )
                self._faults = faults
                self._broadcast_running()
            if isinstance(error, PartlyAppliedError):
                # The applied part has called `wake`, so `_follow_pushes` would retry without a
                # pause.
                await trio.sleep(APPLY_RETRY_S)
            return False
        return True

    async def _write_or_log(self, agreed: AgreedFile, drafts: Drafts) -> None:
        """Write the file and its attachments to disk; the node uses them even if that fails."""
        try:
            await _in_thread(self._write_files, agreed, drafts)
        except (OSError, StoreError) as error:
            _log.error(
                "cannot write the pushed configuration; fix the cause and run `meshlb push` again",
                path=str(self.file.path),
                reason=str(error),
            )

    def _report_if_upgrade_needed(self, file: PushedFile) -> None:
        """Tell the members if this node has saved `file`, but needs an upgrade to apply it."""
        if self._handled_push[1] == file.digest != self.file.digest:
            self._faults = (NEEDS_UPGRADE_MESSAGE,)
            self._broadcast_running()

    def _write_files(self, agreed: AgreedFile, drafts: Drafts) -> None:
        """Write the pushed file, commit its drafts, and record the push as handled. This blocks."""
        file = agreed.file
        assert file is not None
        digest_on_disk = self.file.digest_on_disk()
        has_same_content = self.file.has_content(file.content)  # Included files may still differ.
        if not has_same_content and not self._is_from_push(agreed, digest_on_disk, None):
            backup_path = self.file.back_up(agreed.number, self._backup_folder)
            _log.warning(
                "the configuration file did not come from a push; saved a copy before"
                " overwriting it",
                copy=str(backup_path),
            )
        if drafts:
            drafts.commit()
            drafts.clean_up()  # Before the push is reported as done.
        if not has_same_content:
            self.file.replace(file.content)
        if digest_on_disk != file.digest:
            _log.info(
                "wrote to disk the configuration with this serial number, pushed by this user",
                number=agreed.number,
                by=file.by,
            )
        self._handled_push = agreed.number, file.digest
        self._save_handled_push()
