"""Each member's side of `meshlb push`, which gives all nodes the same configuration file.

A push is a two-phase commit, which `meshlb.node.config.pushing` coordinates. Each node tries out
the proposed file: it prepares a reload, and votes. The decision is stored in a replicated value,
that is, a record on which a majority agrees. A node keeps what it has prepared until then, so that
all nodes switch at the same time.

A node that missed the decision reads that value as soon as it is back, and applies the push, unless
the members have reloaded other files since. A file that it cannot apply changes nothing, and is
reported.

After `keys rotate --stolen`, the node is in lockdown while it replaces the stolen cluster secrets,
and refuses pushes. The last push may be the thief's, so it is unverified until `CommonFile.change`
has withdrawn or verified it after the lockdown.

Spec: protocol/spec/broadcast.md, B19 to B21, and B121.
"""

import enum
import hmac
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import structlog
import trio

from meshlb.bounded import cache_key, keep_newest
from meshlb.cluster.asking import shortened
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.secrets import LOCKED_DOWN
from meshlb.cluster.values.replicated_values import OWN_KEYS, ReplicatedValues
from meshlb.config import Settings
from meshlb.config.dns_command import check_push
from meshlb.config.drafts import DraftPath, Drafts, FileChange
from meshlb.config.file import ConfigFile, why_not_written
from meshlb.config.loader import load
from meshlb.core.configuration import common_file
from meshlb.core.configuration.common_file import AgreedFile, PushedFile
from meshlb.core.consensus.value import Value
from meshlb.core.majorities import majority_of
from meshlb.errors import ConfigError, NoMajorityError, StoreError, ValuesError
from meshlb.files.disk_threads import in_own_thread
from meshlb.model import NodeName
from meshlb.net.containment import keep_running, run_once
from meshlb.node.config.comparison import REDIS_PASSWORD, Digests, TableComparison
from meshlb.node.config.push_effects import EFFECTS, PushEffects, effects_of
from meshlb.node.config.pushed_files import brought, missed
from meshlb.node.config.pushed_includes import changes_for, edited_since, is_edited_after
from meshlb.node.config.reloading import PART, PartlyAppliedError, Reloader, errors_as_faults
from meshlb.store.files import ClusterFile
from meshlb.wire.seal import ClusterLabel
from meshlb.wire.topics import PayloadCodec, Topic

KEY: Final = OWN_KEYS + b"configuration"
"""The key of the replicated value that holds the packed `AgreedFile`."""

CHECK_EVERY_S: Final = 60.0
"""How often a node re-reads the replicated value, in case it has missed a change."""

DECISION_EVERY_S: Final = 1.0
"""How often a node that has prepared a proposed file polls for the decision."""

HOLD_S_MAX: Final = 30.0
"""How long a node keeps a prepared file after the proposal has expired, if it cannot read the
decision. Whatever was decided, the node catches up later.
"""

UNSEEN_S: Final = 1.0
"""The pause after the replicated value could not be read, as happens while a node starts."""

CATCH_UP_S_MAX: Final = 30.0
"""How long a starting node may refuse clients because it has not applied the last push yet."""

REPORTS_S_MAX: Final = 5.0
"""How long a node that has missed a push waits for all live members to report what they run. After
that it decides by the reports that it has."""

REPORTS_POLL_S: Final = 0.1

AGAIN_S: Final = 60.0
"""When to retry a file that this node has refused: by then a port may be free, or a certificate
present."""

ANSWERS_MAX: Final = 16
"""The number of proposals whose outcome at this node is remembered."""

RUNNING_MAX: Final = 1_024
"""The most members in `CommonFile.heard`. Beyond it all are forgotten, and a member that does not
report from then on is assumed to run a release up to 0.1.0.
"""

TO_UPGRADE: Final = "the file is saved, and takes effect after `meshlb upgrade` on that node"
"""The message of a node about a file that only an upgrade can apply.

Nodes of all releases send this text to each other and compare it, so it must not change.
"""

NOT_RUN: Final = "too few live members still run it, so this node keeps its own file"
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
    """Why the node does not use the pushed file: error messages, `TO_UPGRADE` or `NOT_RUN`."""


RUNNING: Final = Topic("configuration", RunningConfig, in_lockdown=True)
TOKEN: Final = Topic("admin-token", bytes, in_lockdown=True)
PROPOSED: Final = Topic("configuration-proposed", FileProposal)
TRIED: Final = Topic("configuration-tried", ProposalReply, in_lockdown=True)

_TAKEN: Final = PayloadCodec(tuple[int, bytes])

_UNVERIFIED: Final = b"doubted "
"""The prefix of the saved digest while the last push is unverified: secrets were stolen, and the
push has not been withdrawn yet.
"""


def taken_file(folder: Path, label: ClusterLabel) -> "ClusterFile[tuple[int, bytes]]":
    """Return the file that holds the number and digest of the last applied or skipped push."""
    return ClusterFile(
        folder,
        "pushed",
        label,
        pack=_TAKEN.pack,
        unpack=_TAKEN.unpack,
        remedy="remove it: the node then fetches the most recently pushed configuration",
    )


def _loaded(push_record: "ClusterFile[tuple[int, bytes]]") -> tuple[int, bytes] | None:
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


class CommonFile:
    """Votes on proposed files at one node, and keeps that node up to date with the last push.

    An instance lasts for one membership of the node in its cluster.

    Attributes:
        name: the name of this node.
        file: the configuration file of this node.
        agreed: the last committed push and any pending proposal, as this node last read them.
        others: the configurations that other live members have reported.
        tokens: the fingerprints of their admin tokens; releases up to 0.4.0 report none.
        tables: compares the TOML tables of all members' configurations.
        heard: the members that have ever reported their configuration.
        on_answer: called with a node and its reply to a proposal.
        on_effects: called before `on_answer`, with what the proposal would change at that node.
        on_running: called when a node, this one included, switches to another file.
        follow_rotations: applies credential rotations. It is awaited after each check for
            pushes, since a push may bring old credentials.
        may_have_missed_rotation: whether `catch_up` has to wait for `follow_rotations`.
    """

    def __init__(
        self,
        mesh: Mesh,
        file: ConfigFile,
        *,
        values: ReplicatedValues,
        reloader: Reloader,
        kept: "ClusterFile[tuple[int, bytes]]",
        folder: Path,
    ) -> None:
        """Listen to the other members in `mesh`; `run` starts to apply the pushes.

        Args:
            mesh: the connection to the other members.
            file: the configuration file of this node.
            values: the cluster's replicated values, one of which holds the pushed file.
            reloader: applies new settings to this node.
            kept: the record on disk of the push that this node applied or skipped last.
            folder: the directory for backup copies that cannot be saved next to `file`.
        """
        self.name = mesh.name
        self.file = file
        self._values = values
        self._reloader = reloader
        self._kept = kept
        self._folder = folder
        self._mesh = mesh
        # Without a record, a note that secrets were stolen makes the last push unverified.
        number, digest = _loaded(kept) or (0, _UNVERIFIED if mesh.keys and mesh.keys.note else b"")
        self._taken = number, digest.removeprefix(_UNVERIFIED)
        """The (number, digest) of the last push that this node has written to disk, or has skipped
        for good.
        """
        self._is_unverified = digest.startswith(_UNVERIFIED)
        """Whether the last push may have been made with a stolen cluster secret."""
        self._saving = threading.Lock()
        self._update_unverified()
        self._faults: tuple[str, ...] = ()
        """Why this node does not use the pushed file; see `RunningConfig.faults`."""
        self._undone = 0
        """The number of the last push that all reporting members reverted to this node's file."""
        self._answers: dict[bytes, ProposalReply] = {}
        """This node's latest reply to each recent proposal, by the id of the push."""
        self._effects = PushEffects()
        """What the proposal that was loaded last would change at this node."""
        self._drafting = trio.Lock()
        self._on_trial: set[bytes] = set()
        """The ids of the pushes that this node is trying out."""
        self._news = trio.Event()
        """The event that `wake` sets, and then replaces."""
        self._tried = trio.Event()
        """Set once `_follow` has completed a round, even if it refused the agreed file."""
        self._nursery: trio.Nursery | None = None
        self.agreed = AgreedFile()
        self.others: dict[NodeName, RunningConfig] = {}
        self.tokens: dict[NodeName, bytes] = {}
        self.tables = TableComparison(mesh, self._own_tables())
        self.heard: set[NodeName] = set()
        self.on_answer: Callable[[NodeName, ProposalReply], None] = lambda *reply: None
        self.on_effects: Callable[[NodeName, PushEffects], None] = lambda *effects: None
        self.on_running: Callable[[], None] = lambda: None
        self.follow_rotations: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self.may_have_missed_rotation = False
        mesh.broadcasts.handle(RUNNING, self._receive_running)
        mesh.broadcasts.handle(TOKEN, self.tokens.__setitem__)
        mesh.broadcasts.handle(PROPOSED, self._receive_proposal, refuse=self._refuse_proposal)
        mesh.broadcasts.handle(TRIED, lambda sender, reply: self.on_answer(sender, reply))
        mesh.broadcasts.handle(EFFECTS, lambda sender, effects: self.on_effects(sender, effects))
        mesh.best_effort.watch(opened=self._broadcast_running, closed=self._forget)

    @property
    def running(self) -> RunningConfig:
        """The configuration that this node runs with."""
        return RunningConfig(self._taken[0], self.file.digest, self._faults)

    @property
    def token(self) -> bytes:
        """The fingerprint of this node's admin token; empty if it has none."""
        token = self._reloader.credentials.admin_token
        return hmac.digest(token.encode(), b"meshlb admin token", "sha256")[:4] if token else b""

    def compare_tables(self) -> None:
        """Give `tables` the digests of the tables and the Redis password now in force."""
        self.tables.use(self._own_tables())

    def _own_tables(self) -> Digests:
        """Return a digest for each TOML table, and for the Redis password if Redis is in use."""
        if not self.file.tables.keys() & {"redis", "pubsub"}:
            return self.file.tables
        password = (self._reloader.credentials.redis_password or "").encode()
        fingerprint = hmac.digest(password, b"meshlb redis password", "sha256")[:4]
        return {**self.file.tables, REDIS_PASSWORD: fingerprint}

    async def run(self) -> None:
        """Apply pushes and vote on proposals until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                # If a bug ends `_follow`, it is restarted, and running trials go on.
                await keep_running(PART, self._follow)
        finally:
            self._nursery = None

    async def _follow(self) -> None:
        """Apply each push that this node has missed; check after `wake`, and at intervals."""
        while True:
            # Take the event first, so that a `wake` during this round is not lost.
            wakeup = self._news
            try:
                agreed = await self.read_agreed()
                if self._is_behind(agreed) and self._lacks_reports:
                    # What the other members run decides whether the missed push still applies.
                    await self._wait_for_reports()
                    agreed = await self.read_agreed()
                wait_s = UNSEEN_S if self._is_unverified else CHECK_EVERY_S
                if self._is_behind(agreed) and not await self._catch_up(agreed):
                    wait_s = AGAIN_S
                await self.follow_rotations()
                self._tried.set()
            except (ValuesError, StoreError):
                wait_s = UNSEEN_S  # The node is starting or cut off, which is reported elsewhere.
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
                self._save_taken()
            except StoreError as error:
                _log.error("cannot record whether the last push is trusted", reason=str(error))

        is_unverified = self._is_locked_down or (self._is_unverified and not is_withdrawn)
        if is_unverified != self._is_unverified:
            self._is_unverified = is_unverified
            self._mesh.disk.submit("pushed", save)

    def _save_taken(self) -> None:
        with self._saving:  # A push saves in another thread.
            number, digest = self._taken
            self._kept.save((number, _UNVERIFIED + digest if self._is_unverified else digest))

    def _refuse_in_lockdown(self) -> None:
        if self._is_locked_down:
            raise ConfigError([LOCKED_DOWN])

    async def catch_up(self) -> None:
        """Delay a node's start, for a limited time, if it may have missed a push or a rotation."""
        is_behind = any(other.number > self._taken[0] for other in self.others.values())
        if is_behind or self.may_have_missed_rotation:
            with trio.move_on_after(CATCH_UP_S_MAX):
                await self._tried.wait()

    def now_ms(self) -> int:
        """Return the time of the clock that all members share."""
        return self._values.clock_ms()

    async def change(self, step: Callable[[AgreedFile], AgreedFile | None]) -> AgreedFile | None:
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
                trusted = common_file.withdrawn(before, keys.unstolen_secret)
            after = step(trusted)
            to_store = after or trusted  # A withdrawal is stored even if `step` changes nothing.
            return stored if to_store == before else Value(common_file.pack(to_store), 0), after

        agreed = await self._values.change(KEY, apply_step)
        self._update_unverified(is_withdrawn=will_verify)
        if keys is not None and not self._is_unverified:
            # The note of the theft is no longer needed once the last push is trusted.
            keys.drop_note()
        return agreed

    async def read_agreed(self) -> AgreedFile:
        """Return the replicated record of pushes, and also store it in `agreed`.

        Raises:
            ValuesError, StoreError: the record cannot be read now.
        """
        agreed = await self.change(lambda agreed: agreed)
        assert agreed is not None
        self.agreed = agreed
        return agreed

    def wake(self) -> None:
        """Have the replicated record read again soon, as it may have changed."""
        self._news.set()
        self._news = trio.Event()

    def file_changed(self) -> None:
        """Tell the members that this node has applied another file, or has reloaded its file."""
        self._update_unverified()
        self.file.mark_applied()
        self.compare_tables()
        self._faults = ()
        self._broadcast_running()
        self.wake()  # Whatever kept this node from applying the last push may be gone.

    # Messages between members --------------------------------------------------------------

    def _forget(self, peer: NodeName) -> None:
        self.others.pop(peer, None)
        self.tokens.pop(peer, None)

    def broadcast_token(self, to: NodeName | None = None) -> None:
        """Send the fingerprint of this node's admin token to the member `to`; None: to all."""
        self._mesh.best_effort.post(TOKEN, self.token, to=to)

    def _broadcast_running(self, to: NodeName | None = None) -> None:
        self.broadcast_token(to)
        self._mesh.best_effort.post(RUNNING, self.running, to=to)
        self.on_running()

    def _receive_running(self, sender: NodeName, running: RunningConfig) -> None:
        self.others[sender] = running
        cache_key(self.heard, sender, RUNNING_MAX)  # Add to a bounded set.
        self.on_running()
        if running.number > self._taken[0]:
            self.wake()  # This node has missed a push.

    def propose(self, ident: bytes, *, is_forced: bool, is_for_upgrade: bool) -> None:
        """Ask all live members, including this node, to try out the push `ident` and to vote.

        A member that has got the request before repeats its reply, and looks up the decision.
        """
        proposal = FileProposal(ident, is_forced, is_for_upgrade)
        self._mesh.best_effort.post(PROPOSED, proposal)
        self._receive_proposal(self.name, proposal)

    def _receive_proposal(self, sender: NodeName, proposal: FileProposal) -> None:
        """Reply to a proposed file; if it was tried out before, look up what was decided."""
        if self._nursery is None:
            return  # `run` is not running. The coordinator repeats its request.
        if proposal.ident in self._answers:
            self.wake()
            self._send_answer(sender, self._answers[proposal.ident])
            return
        self._answer(sender, ProposalReply(proposal.ident, FileVote.TRYING))
        self._nursery.start_soon(run_once, PART, self._try_out, sender, proposal)

    def _refuse_proposal(self, sender: NodeName, proposal: FileProposal) -> None:
        """Vote against a proposal that arrives during a lockdown."""
        self._send_answer(sender, ProposalReply(proposal.ident, FileVote.REFUSED, (LOCKED_DOWN,)))

    def _answer(self, coordinator: NodeName, reply: ProposalReply) -> None:
        """Send a reply to the coordinator, and remember it in case the request is repeated."""
        keep_newest(self._answers, reply.ident, reply, ANSWERS_MAX)
        self._send_answer(coordinator, reply)

    def _send_answer(self, coordinator: NodeName, reply: ProposalReply) -> None:
        if coordinator == self.name:
            self.on_effects(coordinator, self._effects)
            self.on_answer(coordinator, reply)
        else:
            if self._effects.ident == reply.ident:
                self._mesh.best_effort.post(EFFECTS, self._effects, to=coordinator)
            self._mesh.best_effort.post(TRIED, reply, to=coordinator)

    # A proposed file -----------------------------------------------------------------------

    async def _try_out(self, coordinator: NodeName, proposal: FileProposal) -> None:
        """Take part in a push; any error is a vote against it."""
        ident = proposal.ident
        self._on_trial.add(ident)
        try:
            with errors_as_faults():
                await self._vote_and_apply(coordinator, proposal)
        except ConfigError as error:
            self._answer(
                coordinator, ProposalReply(ident, FileVote.REFUSED, shortened(error.faults))
            )
        finally:
            self._on_trial.discard(ident)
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
        file_changes = await self._brought(agreed, file, is_forced=is_forced)

        async def vote_and_wait() -> AgreedFile | None:
            self._answer(coordinator, ProposalReply(ident, FileVote.GOOD))
            return await self._wait_for_decision(file)

        await self._put_in_force(file, file_changes, vote_and_wait, is_for_upgrade=is_for_upgrade)

    async def _put_in_force(
        self,
        file: PushedFile,
        new: Mapping[Path, FileChange],
        await_decision: Callable[[], Awaitable[AgreedFile | None]],
        *,
        is_for_upgrade: bool,
    ) -> None:
        """Prepare a reload with the pushed `file`, and apply it if the push is committed.

        Args:
            new: the changes on disk for the files that come with the push.
            await_decision: is awaited once all is prepared. It returns the replicated record if the
                push is committed, and None if it is not.

        Raises:
            ConfigError: this node cannot apply the file; nothing has changed.
        """
        # A spare copy of the main file lets the next start finish the push after a crash.
        spare_copy = await _in_thread(self.file.pending, file.content) if new else {}
        async with self._drafted({**spare_copy, **new}) as drafts:

            async def write_if_committed() -> bool:
                agreed = await await_decision()
                if agreed is not None:
                    await self._write(agreed, drafts)
                return agreed is not None

            def load_pushed_settings() -> Settings:
                self._refuse_in_lockdown()  # A reload that ran first may have begun a lockdown.
                settings = self.file.load(file.content, has_drafts=bool(new))
                check_push(self._reloader.settings, settings, self.file.path, new)
                self._effects = effects_of(file, self.file, self._reloader, settings, new)
                return settings

            handled_before = self._taken
            try:
                await self._reloader.try_out(
                    load_pushed_settings, write_if_committed, is_for_upgrade=is_for_upgrade
                )
            except ConfigError:
                if self._taken[1] == file.digest:
                    # The file is written, but not in force. Make `_follow` try it again.
                    self._taken = handled_before
                raise
        self._warn_if_waiting(file)

    @asynccontextmanager
    async def _drafted(self, new: Mapping[Path, FileChange]) -> AsyncIterator[Drafts]:
        """Write the new contents as drafts, hidden next to their files, while the context lasts.

        Raises:
            ConfigError: a draft cannot be written; the text says what to do.
        """
        drafts = Drafts(self.file.path, new)
        # The drafts of a dry run, which may just be ending, have the same names.
        async with self._drafting if new else nullcontext():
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
            file_changes = await self._brought(self.agreed, file, is_forced=is_forced)
        except ConfigError:
            return  # These errors concern this node's disk. Each node reports those in its vote.
        async with self._drafted(file_changes):
            # Through a `DraftPath`, the loader reads the drafts in place of the files.
            await _in_thread(load, DraftPath(path) if file_changes else path, file.content)

    async def _brought(
        self, agreed: AgreedFile, file: PushedFile, *, is_forced: bool
    ) -> Mapping[Path, FileChange]:
        """Return the changes on disk for the files that `file` refers to or includes."""
        previous_attachments = {} if agreed.file is None else agreed.file.beside
        number = agreed.number + 1
        attachment_changes = await _in_thread(
            partial(
                brought,
                self.file.path,
                file,
                number,
                former=previous_attachments,
                is_forced=is_forced,
            )
        )
        include_changes = await _in_thread(
            partial(
                changes_for, self.file.path, file, number, former=agreed.file, is_forced=is_forced
            )
        )
        return {**attachment_changes, **include_changes}

    def _refuse_to_overwrite_edits(
        self, agreed: AgreedFile, file: PushedFile, *, is_forced: bool
    ) -> None:
        """Raise `ConfigError` if the file is unwritable, or has manual edits and is not forced."""
        if why_unwritable := self.file.why_unwritable:
            raise ConfigError([why_unwritable])
        is_from_push = self._is_known(agreed, self.file.digest_now(), file)
        # The first push replaces any file without `--force`.
        if agreed.file is not None and not is_from_push and not is_forced:
            raise ConfigError(
                [
                    f"{path} was edited on that node after push {agreed.number}; --force"
                    " replaces it and keeps a copy next to it"
                    for path in edited_since(self.file.path, agreed.file)
                ]
            )

    def _is_known(self, agreed: AgreedFile, digest: bytes, file: PushedFile | None) -> bool:
        """Return whether `digest` is that of `file`, or of the last or an earlier push."""
        digests = [push.digest for push in (agreed.file, file) if push is not None]
        return digest in (*digests, self._taken[1], *agreed.earlier)

    async def _wait_for_decision(self, file: PushedFile) -> AgreedFile | None:
        """Wait for the decision on `file`, and return the replicated record if it is committed.

        Return None if the push was aborted, or if the decision could not be read in time.
        """
        give_up_at = trio.current_time() + HOLD_S_MAX
        while True:
            wakeup = self._news
            try:
                agreed = await self.read_agreed()
                if agreed.proposed is not None and agreed.proposed.ident == file.ident:
                    remaining_s = (agreed.until_ms - self.now_ms()) / 1_000
                    give_up_at = trio.current_time() + max(remaining_s, 0) + HOLD_S_MAX
                    # Drop a proposal that has expired, or whose coordinator is gone.
                    if remaining_s <= 0 or file.asked not in (*self._mesh.others(), self.name):
                        await self.change(lambda current: common_file.dropped(current, file.ident))
                        continue
                elif agreed.file is not None and agreed.file.ident == file.ident:
                    return agreed
                else:
                    return None
            except (ValuesError, StoreError):
                if trio.current_time() >= give_up_at:
                    return None
            with trio.move_on_after(DECISION_EVERY_S):
                await wakeup.wait()

    # Catching up with a missed push --------------------------------------------------------

    def _is_behind(self, agreed: AgreedFile) -> bool:
        """Return whether there is a newer push that no running trial is about to apply."""
        file = None if self._is_locked_down else agreed.file
        return (
            file is not None and agreed.number > self._taken[0] and file.ident not in self._on_trial
        )

    @property
    def _lacks_reports(self) -> bool:
        """Whether a live member, other than a witness, has not reported its configuration."""
        live = {member.name for member in self._mesh.proxies() if member.is_live}
        return not live <= {self.name, *self.others}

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
        if not self._is_behind(agreed):
            return True  # A later push has arrived meanwhile.

        # A member that only waits for an upgrade is counted as running the pushed file.
        their_digests = [
            file.digest if report.faults == (TO_UPGRADE,) else report.digest
            for report in self.others.values()
            if report.number >= agreed.number
        ]
        own_digest = self.file.digest
        if {*their_digests} == {own_digest}:
            self._undone = agreed.number
        runs_own_file_alone = (
            their_digests and own_digest not in their_digests and self._undone != agreed.number
        )
        if runs_own_file_alone and (
            not is_edited_since_push or self._is_known(agreed, own_digest, None)
        ):
            return False  # This node runs an even older file, to which no member has gone back.
        members_favour_push = common_file.is_still_run(
            file.digest, own=own_digest, others=their_digests
        )
        is_push_current = members_favour_push if their_digests else not is_edited_since_push
        if is_push_current:
            return False

        # Skip the push. Unless enough members run this node's file, the decision is provisional,
        # and is made again in the next round.
        previous_report = self.running
        self._faults = (NOT_RUN,)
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
            self._taken = (agreed.number, file.digest)
            self._faults = ()
        if self.running != previous_report:
            _log.info("pushed configuration skipped: too few members run it", number=agreed.number)
            self._broadcast_running()
            await _in_thread(self._save_taken)
        return True

    async def _catch_up(self, agreed: AgreedFile) -> bool:
        """Apply or skip a push that this node has missed; return False if it cannot apply it."""
        file = agreed.file
        assert file is not None
        if self.file.digest != file.digest and await self._skip_if_outdated(agreed, file):
            return True

        async def already_committed() -> AgreedFile:
            return agreed

        try:
            with errors_as_faults():
                path = self.file.path
                number = agreed.number
                find_include_changes = partial(
                    changes_for, path, file, number, former=None, is_forced=True
                )
                file_changes = {
                    **await _in_thread(missed, path, file, number),
                    **await _in_thread(find_include_changes),
                }
                if self.file.digest == file.digest and not file_changes:
                    # The node already runs all that was pushed, so no reload is needed.
                    await self._write(agreed, Drafts(path, file_changes))
                    self._faults = ()
                    self._broadcast_running()
                    return True
                if why_unwritable := await _in_thread(lambda: self.file.why_unwritable):
                    raise ConfigError([why_unwritable])
                await self._put_in_force(file, file_changes, already_committed, is_for_upgrade=True)
        except ConfigError as error:
            faults = shortened(("this node refuses it", *error.faults))
            if faults != self._faults:
                _log.error(
                    "keeping the previous configuration: this node cannot apply the pushed one",
                    number=agreed.number,
                    faults=faults,
                )
                self._faults = faults
                self._broadcast_running()
            if isinstance(error, PartlyAppliedError):
                # The applied part has called `wake`, so `_follow` would retry without a pause.
                await trio.sleep(AGAIN_S)
            return False
        return True

    async def _write(self, agreed: AgreedFile, drafts: Drafts) -> None:
        """Write the file and its attachments to disk; the node uses them even if that fails."""
        try:
            await _in_thread(self._replace, agreed, drafts)
        except (OSError, StoreError) as error:
            _log.error(
                "cannot write the pushed configuration; fix the cause and run `meshlb push` again",
                path=str(self.file.path),
                reason=str(error),
            )

    def _warn_if_waiting(self, file: PushedFile) -> None:
        """Tell the members if this node has saved `file`, but needs an upgrade to apply it."""
        if self._taken[1] == file.digest != self.file.digest:
            self._faults = (TO_UPGRADE,)
            self._broadcast_running()

    def _replace(self, agreed: AgreedFile, drafts: Drafts) -> None:
        """Write the pushed file, commit its drafts, and record the push as handled. This blocks."""
        file = agreed.file
        assert file is not None
        digest_on_disk = self.file.digest_now()
        has_same_content = self.file.has(file.content)  # Included files may still differ.
        if not has_same_content and not self._is_known(agreed, digest_on_disk, None):
            backup_path = self.file.back_up(agreed.number, self._folder)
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
        self._taken = agreed.number, file.digest
        self._save_taken()
