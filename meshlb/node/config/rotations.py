"""Rotates an admin token, the Redis password or the CA on all nodes that share it.

A rotation works like a configuration push: every live node checks that it can write the files, the
decision is stored in a replicated value (a record on which a majority agrees), and a node that was
down catches up from it. That value is separate from the pushed file, so a rotation needs no push.

Each new credential is encrypted with the one that it replaces. So a node with a token of its own
keeps it, and neither that node nor a witness learns the token of the others. A member that has
stolen the old credential could read the new one. After
`credential_changes.replacements_after_theft`, no node applies the thief's rotations, even if it
gets the stolen credential back.

The operator begins a rotation with `meshlb keys rotate`, updates the clients, and runs the command
again with `--finish`, which revokes the old credential. For each of the two steps, `rotate` asks
all members for a dry run, stores the step in the replicated value, and asks them to apply it. Each
member then runs `_apply_stored_rotations`, which writes its files and reloads them.

Spec: protocol/spec/broadcast.md, B110 to B112.
"""

import hmac
import math
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from itertools import dropwhile
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import structlog
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshlb.cluster.asking import ERROR_CHARACTERS_MAX, Inquiry
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.secrets import LOCKED_DOWN_MESSAGE
from meshlb.cluster.values.replicated_values import ReplicatedValues
from meshlb.config import Settings
from meshlb.config.credential_changes import (
    SEED_BYTES,
    changed_files,
    file_for_clients,
    new_credential,
    why_irreplaceable,
    with_history,
)
from meshlb.config.credential_files import (
    CA,
    HISTORY_MAX,
    TOKEN,
    CredentialFile,
    Replacement,
    digest_of,
    normalized,
    why_refused,
)
from meshlb.config.dns_command import check_push
from meshlb.config.drafts import drafts, recover
from meshlb.config.file import why_not_written
from meshlb.config.kept_files import with_contents
from meshlb.config.loader import read_content
from meshlb.core.consensus.value import OWN_KEYS, Value
from meshlb.errors import AdminError, ConfigError, StoreError, ValuesError
from meshlb.files.disk_threads import in_own_thread
from meshlb.model import NodeName
from meshlb.node.config.common_file import APPLY_RETRY_S, PushParticipant, RotationFollower
from meshlb.node.config.reloading import PartlyAppliedError, Reloader, as_config_errors
from meshlb.node.credentials import NodeSecrets
from meshlb.views import RotationView
from meshlb.wire.topics import PayloadCodec, Topic

KEY: Final = OWN_KEYS + b"rotations"
"""The key of the replicated value that lists the rotations, the oldest first."""

ANSWER_S_MAX: Final = 30.0
"""How long a member may take to try out a rotation, and again to apply it."""

OVERDUE_MS: Final = 7 * 86_400_000
"""The age at which `meshlb status` reports an unfinished rotation. It is never finished
automatically, because that would lock out forgotten clients at a time when nobody watches.
"""

NONCE_BYTES: Final = 12

log = structlog.get_logger("meshlb.configuration")


class Rotation(NamedTuple):
    """The replacement of one credential by another, as stored in the replicated value."""

    label: str
    """The name of the credential, as `meshlb keys rotate` takes it."""
    old: bytes
    """The SHA-256 digest of the replaced credential."""
    new: bytes
    """The SHA-256 digest of its successor."""
    is_finished: bool
    """Whether the old credential is revoked; until then, it still works."""
    sealed: bytes = b""
    """A nonce and the encrypted new content, which only a holder of the old credential can read."""
    begun_ms: int = 0
    """When the rotation began, in milliseconds since 1970; 0 if that is unknown."""

    @classmethod
    def generate(cls, file: CredentialFile, now_ms: int) -> Self:
        """Generate a successor for the credential in `file`, and return the unfinished rotation."""
        content = new_credential(file.label, os.urandom(SEED_BYTES))
        nonce = os.urandom(NONCE_BYTES)
        sealed = nonce + _cipher(file).encrypt(nonce, content, None)
        return cls(file.label, file.digest, digest_of(content), False, sealed, now_ms)

    def decrypt_new_content(self, file: CredentialFile) -> bytes:
        """Decrypt the new content with the old credential in `file`, or raise `ValueError`."""
        try:
            return _cipher(file).decrypt(self.sealed[:NONCE_BYTES], self.sealed[NONCE_BYTES:], None)
        except InvalidTag, ValueError:
            raise ValueError(
                f"the cluster has lost the new content of {file.path}: copy that file from another"
                " node, and send this one a SIGHUP"
            ) from None


def _cipher(file: CredentialFile) -> AESGCM:
    """Return the cipher whose key is derived from the credential in `file`."""
    # The credential is the message, not the key: HMAC replaces a long key by its SHA-256, and all
    # members know that digest.
    return AESGCM(hmac.digest(b"meshlb rotation", normalized(file.content), "sha256"))


Rotations = tuple[Rotation, ...]

_ROTATIONS_CODEC: Final = PayloadCodec(Rotations)
_RAW_ROWS_CODEC: Final = PayloadCodec(tuple[Any, ...])
"""The codec for rotations as plain tuples, which keeps the fields that later releases add."""
ROTATED: Final = Topic("rotated", tuple[bytes, ...])
"""The digests of all replaced credentials, from which a peer sees that it has missed a rotation."""


class RotationQuery(NamedTuple):
    """A request to apply the stored rotations, and to report on one rotation."""

    rotation: Rotation
    is_trial: bool
    """True for a dry run of a rotation that is not in the replicated value yet."""


class RotationReport(NamedTuple):
    """The answer to a `RotationQuery`."""

    is_shared: bool
    """Whether the node has the rotation's old or new credential, and not another or none."""
    fault: str
    """Why the node cannot apply the rotation; empty if it can."""


def rotated(file: CredentialFile, rotations: Rotations) -> tuple[CredentialFile, bytes]:
    """Return `file` after these rotations, and the CA that is about to replace it (or b"").

    Nodes check tokens and passwords, so they can accept two, and switch immediately. Clients check
    the CA, so nodes keep the old one until the rotation is finished and all clients trust both.
    """
    next_ca = b""
    for rotation in rotations:
        if rotation.label == file.label and rotation.old == file.digest:
            if file.label == CA and not rotation.is_finished:
                next_ca = rotation.decrypt_new_content(file)
            else:
                file = replace(file, content=rotation.decrypt_new_content(file))

    # Walk back from the resulting credential, to list the replacements that have led to it.
    history = list[Replacement]()
    digest = file.digest
    for rotation in reversed(rotations):
        if rotation.new == digest:
            history.insert(0, Replacement(rotation.old, rotation.new, rotation.is_finished))
            digest = rotation.old
    return with_history(file, history), next_ca


def _with_renamed_tokens(
    label: str, rotations: Rotations, files: Mapping[str, CredentialFile]
) -> Rotations:
    """Return `rotations`, with `label` on those that may be of this token under an earlier name.

    These are the rotations of tokens that are not among `files`, the node's credentials by label.
    A rotation whose new token is in another file is left as it is, since no two may be equal.
    """
    if files[label].kind != TOKEN:
        return rotations
    other_digests = {file.digest for file in files.values() if file.label != label}
    return tuple(
        rotation._replace(label=label)
        if rotation.label.startswith(TOKEN)
        and rotation.label not in files
        and rotation.new not in other_digests
        else rotation
        for rotation in rotations
    )


def _label_here(rotation: Rotation, files: Mapping[str, CredentialFile]) -> str:
    """Return the label of the file that follows `rotation`; a token may have been renamed."""
    for label, file in files.items():
        (renamed,) = _with_renamed_tokens(label, (rotation,), files)
        if renamed.label == label and file.digest in (rotation.old, rotation.new):
            return label
    return rotation.label


def can_restore(file: CredentialFile, rotations: Rotations) -> bool:
    """Return whether `rotations` lead from the revoked credential in `file` to the current one.

    They have to repeat each replacement that the file's history has since that credential. The
    replacement after a theft is not among `rotations`, which may have the thief's instead.
    """
    later_replacements = [*dropwhile(lambda step: step.old != file.digest, file.history)]
    successors = {step.old: step.new for step in reversed(rotations) if step.label == file.label}
    return bool(later_replacements) and all(
        successors.get(step.old) == step.new for step in later_replacements
    )


def with_rotation(new: Rotation, rotations: Rotations) -> Rotations:
    """Return `rotations` with `new` added, or with its entry marked as finished.

    If two rotations of one credential begin at the same time, the first one stays.
    """
    if all((rotation.label, rotation.old) != (new.label, new.old) for rotation in rotations):
        return (*rotations, new)[-HISTORY_MAX:]
    return tuple(
        new if rotation.new == new.new and new.is_finished else rotation for rotation in rotations
    )


def pack_rotations(rotations: Rotations, before: bytes) -> bytes:
    """Pack `rotations`, keeping any fields of later releases from the packed value `before`."""
    rows = _RAW_ROWS_CODEC.unpack(before) if before else ()
    # The fields after those that this release knows, by the (old, new) digests of each row.
    unknown_fields = {row[1:3]: row[len(Rotation._fields) :] for row in rows}
    return _RAW_ROWS_CODEC.pack(
        tuple(
            (*rotation, *unknown_fields.get((rotation.old, rotation.new), ()))
            for rotation in rotations
        )
    )


class CredentialRotator(RotationFollower):
    """Coordinates the rotations that operators request here, and applies all rotations here.

    An instance lasts for one membership of the node in its cluster.

    Attributes:
        faults: why this node cannot apply the rotation of a credential, by its label.
    """

    def __init__(
        self,
        mesh: Mesh,
        push_participant: PushParticipant,
        *,
        values: ReplicatedValues,
        reloader: Reloader,
    ) -> None:
        """Apply the rotations each time that `push_participant` has checked for pushes."""
        self._mesh = mesh
        self._push_participant = push_participant
        self._values = values
        self._reloader = reloader
        self._rotations: Rotations = ()
        self._last_inputs: object = None
        """The inputs of the last `_apply_stored_rotations`, so that the same work is not done
        again.
        """
        self._retry_at = -math.inf
        """The earliest time at which a failed rotation is retried without a request."""
        self._lock = trio.Lock()
        self.faults: dict[str, str] = {}
        self._inquiry = Inquiry(
            mesh,
            "rotation",
            RotationQuery,
            RotationReport,
            self._report,
            refusal=lambda: RotationReport(False, LOCKED_DOWN_MESSAGE),
        )
        """Sends a `RotationQuery` to all nodes, and answers theirs with `_report`."""
        push_participant.rotator.bind(self)
        mesh.broadcasts.handle(ROTATED, self._receive_rotated)
        mesh.best_effort.watch(opened=self._send_rotations)

    async def run(self) -> None:
        """Answer the other members until cancelled."""
        await self._inquiry.run()

    @property
    def _files(self) -> dict[str, CredentialFile]:
        """This node's credential files, by their labels."""
        return {file.label: file for file in self._reloader.credentials.files}

    def unfinished(self) -> dict[str, Rotation]:
        """Return the rotations that wait for `--finish`, by the labels of their credentials."""
        latest = filter(None, map(self._latest_rotation, self._files.values()))
        return {rotation.label: rotation for rotation in latest if not rotation.is_finished}

    def overdue(self) -> tuple[str, ...]:
        """Return the labels of the credentials whose rotation should have been finished by now."""
        return tuple(
            label
            for label, rotation in self.unfinished().items()
            if 0 < rotation.begun_ms < self._values.clock_ms() - OVERDUE_MS
        )

    def _latest_rotation(self, file: CredentialFile) -> Rotation | None:
        """Return the last rotation of a credential; None if there was none.

        If the replicated value has been lost, the history next to the file still has the rotation.
        """
        digest = file.digest
        for rotation in reversed(self._rotations):
            if rotation.new == digest or (rotation.label, rotation.old) == (file.label, digest):
                return rotation._replace(label=file.label)  # A token may have been renamed.
        return next(
            (
                Rotation(file.label, *replacement)
                for replacement in file.history
                if replacement.new == digest
            ),
            None,
        )

    # At the node that receives the command -------------------------------------------------

    async def rotate(self, label: str, *, finish: bool) -> RotationView:
        """Begin or finish a rotation. If that was done before, only check that it is in force.

        Raises:
            AdminError: nothing has changed, unless the error says so.
        """
        may_be_stored = False
        try:
            await self._apply_stored_rotations()
            file, rotation = await self._next_step(label, finish=finish)
            is_new = rotation != self._latest_rotation(file)
            if is_new:
                await self._dry_run(rotation)
                may_be_stored = True  # A write that fails may still take effect later.
                await self._update_rotations(partial(with_rotation, rotation))
        except (ValuesError, StoreError) as error:
            message = f"the nodes cannot agree now ({error}); run this again once they can"
            if may_be_stored:
                message += ", as the step may still take effect"
            raise AdminError(409, "no_majority", message, has_changed=may_be_stored) from None

        try:
            # The stored rotation wins, in case another node has begun one at the same time.
            reports, faults, absent = await self._query_nodes(
                self._latest_rotation(file) or rotation, is_trial=False
            )
        except AdminError as error:  # A lockdown has begun meanwhile.
            error.has_changed |= may_be_stored
            raise
        return RotationView(
            file=str(file_for_clients(file)),
            is_repeated=not is_new,
            # A report is (whether the node shares the credential, its error message).
            applied_by=tuple(name for name in reports if reports[name] == (True, "")),
            own=tuple(name for name in reports if reports[name] == (False, "")),
            away=absent,
            failed=faults,
        )

    async def _next_step(self, label: str, *, finish: bool) -> tuple[CredentialFile, Rotation]:
        """Return the credential's file, and its rotation as it will be after the command."""
        if (file := self._files.get(label)) is None:
            known = ", ".join(self._files) or "none"
            message = f"this node's configuration has no {label}; its credentials are: {known}"
            raise AdminError(404, "unknown_credential", message)
        latest = self._latest_rotation(file)
        if finish and latest is None:
            message = f"there is nothing to finish; begin with `meshlb keys rotate {label}`"
            raise AdminError(409, "not_begun", message)
        if fault := self.faults.get(label):
            raise _refusal_error([f"{self._mesh.name}: {fault}"])
        if latest is None or (latest.is_finished and not finish):
            return file, await in_own_thread(Rotation.generate, file, self._values.clock_ms())
        return file, latest._replace(is_finished=finish)

    async def _dry_run(self, rotation: Rotation) -> None:
        """Have all members do a dry run of `rotation`; raise `AdminError` if one of them fails."""
        _, faults, _ = await self._query_nodes(rotation, is_trial=True)
        if faults:
            raise _refusal_error(f"{name}: {fault}" for name, fault in faults.items())

    async def _query_nodes(
        self, rotation: Rotation, *, is_trial: bool
    ) -> tuple[dict[NodeName, RotationReport], dict[str, str], tuple[NodeName, ...]]:
        """Send a query about `rotation` to all nodes.

        Returns:
            (the reports, the errors of live members, the members that are not live and so have not
            answered).
        """
        # During a lockdown (while stolen secrets are being replaced), a thief who learnt the new
        # digest could forge a predecessor.
        if keys := self._mesh.keys:
            keys.refuse_in_lockdown()
        query = RotationQuery(rotation, is_trial)
        reports, missing = await self._inquiry.ask(query, timeout_s=ANSWER_S_MAX)
        live = {member.name for member in self._mesh.proxies() if member.is_live}
        faults = {str(name): report.fault for name, report in reports.items() if report.fault}
        faults |= {name: why for name, why in missing.items() if name in live}
        return reports, faults, tuple(name for name in missing if name not in live)

    async def _update_rotations(self, step: Callable[[Rotations], Rotations]) -> None:
        """Apply `step` to the replicated list of rotations, and keep the result in `_rotations`."""

        def apply_step(stored: Value | None) -> tuple[Value | None, Rotations]:
            """Return (the value to store, the rotations in it)."""
            self._values.refuse_if_alone()
            try:
                before = () if stored is None else _ROTATIONS_CODEC.unpack(stored.data)
            except ValueError:
                before = ()
            after = step(before)
            if after == before:
                return stored, after
            return Value(pack_rotations(after, stored.data if stored and before else b""), 0), after

        self._rotations = await self._values.change(KEY, apply_step)

    # At every node -------------------------------------------------------------------------

    def _send_rotations(self, peer: NodeName) -> None:
        if self._rotations:
            self._mesh.best_effort.post(
                ROTATED, tuple(rotation.old for rotation in self._rotations), to=peer
            )

    def _receive_rotated(self, sender: NodeName, replaced: tuple[bytes, ...]) -> None:
        """Catch up if this node still accepts a credential that a peer knows to be replaced."""
        # `overlapping_digest` is that of the previous credential, as long as that still works.
        if any(
            {file.digest, file.overlapping_digest}.intersection(replaced)
            for file in self._files.values()
        ):
            self._push_participant.may_have_missed_rotation = True
            self._push_participant.wake()

    async def _report(self, query: RotationQuery) -> RotationReport:
        """Answer a query, after applying the rotations that are already stored."""
        try:
            with as_config_errors():
                await self._apply_stored_rotations()
                return await self._report_on(*query)
        except ConfigError as error:
            return RotationReport(False, str(error))

    async def _report_on(self, rotation: Rotation, is_trial: bool) -> RotationReport:
        label = _label_here(rotation, self._files)
        file = self._files.get(label)
        fault = self.faults.get(label, "")
        if file is None or file.digest not in (rotation.old, rotation.new):
            return RotationReport(False, fault)
        # Finishing a rotation may cure an earlier error, so it is tried despite that error.
        if is_trial and (not fault or file.digest == rotation.new):
            async with self._lock:
                planned = with_rotation(rotation, self._rotations)
                fault = await self._apply(label, planned, is_trial=True)
        return RotationReport(True, fault)

    async def follow_rotations(self) -> None:
        await self._apply_stored_rotations(is_requested=False)

    async def _apply_stored_rotations(self, *, is_requested: bool = True) -> None:
        """Read the stored rotations, and bring the files and the credentials in force up to date.

        Args:
            is_requested: an operator's command has caused the call, so failed rotations are retried
                without waiting for `_retry_at`.

        Raises:
            ValuesError, StoreError: the replicated value cannot be read now.
        """
        async with self._lock:
            if self._files:
                await self._update_rotations(lambda rotations: rotations)  # This only reads them.
            inputs = self._rotations, self._reloader.credentials.files, self._reloader.loaded_at
            may_retry = is_requested or trio.current_time() >= self._retry_at
            if inputs == self._last_inputs and not (self.faults and may_retry):
                return

            faults = {label: await self._apply(label, inputs[0]) for label in self._files}
            for label, fault in faults.items():
                if fault and fault != self.faults.get(label):
                    log.error("cannot apply a rotated credential", credential=label, reason=fault)
            self.faults = {label: fault for label, fault in faults.items() if fault}
            # Nothing is applied during a lockdown, so the work has to be done again afterwards.
            self._last_inputs = None if self._is_locked_down else inputs

    @property
    def _is_locked_down(self) -> bool:
        """Whether stolen secrets are being replaced.

        A thief's rotation could then overwrite what `keys rotate --stolen` is writing.
        """
        return self._mesh.keys is not None and self._mesh.keys.is_locked_down

    async def _apply(self, label: str, rotations: Rotations, *, is_trial: bool = False) -> str:
        """Apply the rotations of one credential; return an error message, or "" on success."""
        settings = self._reloader.settings
        file = self._files.get(label)
        # The CA is checked even without rotations, as a push may have brought another one.
        if file is None or self._is_locked_down or not (rotations or label == CA):
            return ""
        rotations = _with_renamed_tokens(label, rotations, self._files)
        if file in self._reloader.credentials.revoked_files and not can_restore(file, rotations):
            # Outside a dry run, `meshlb status` already reports the revoked credential.
            return why_refused(file) if is_trial else ""
        write = partial(
            write_rotated, self._push_participant.file.path, settings, is_trial=is_trial
        )
        try:
            with as_config_errors():
                rotated_file = await in_own_thread(write, file, rotations)
            # Reload after an earlier error too: that attempt may have changed `file` without
            # reaching the Redis port.
            if (rotated_file != file or label in self.faults) and not is_trial:
                if not await self._reloader.apply_file_contents(
                    settings, {file.path: rotated_file.content}
                ):
                    return "the node is being reloaded, upgraded or stopped; try again"
                log.info(
                    "credential rotated",
                    credential=label,
                    overlap=bool(rotated_file.overlapping_digest),
                )
                self._push_participant.broadcast_token()
        except ConfigError as error:
            # The applied part wakes `_apply_stored_rotations` immediately, which must not retry
            # without a pause.
            if isinstance(error, PartlyAppliedError):
                self._retry_at = trio.current_time() + APPLY_RETRY_S
            return "; ".join(error.faults)[:ERROR_CHARACTERS_MAX]
        return ""


def write_rotated(
    config_path: Path,
    settings: Settings,
    file: CredentialFile,
    rotations: Rotations,
    *,
    is_trial: bool,
) -> CredentialFile:
    """Apply `rotations` to the credential `file` on disk, and return the resulting credential.

    If the right credentials are already in force, this only updates the history and `ca.pem` (a
    push may have brought another CA), and ignores a failure to do so. With `is_trial`, no file is
    replaced.

    Raises:
        ConfigError: the files cannot be written, or the node could not use them.
    """
    credentials_must_change = True
    try:
        rotated_file, next_ca = rotated(file, rotations)
        if rotated_file == file and file.label != CA:
            return file
        credentials_must_change = (rotated_file.content, rotated_file.overlapping_digest) != (
            file.content,
            file.overlapping_digest,
        ) or bool(next_ca)
        if obstacle := why_irreplaceable(config_path, settings, file):
            raise ValueError(obstacle)
        recover(file.path)  # A crash may have left the old CA in `ca.pem`.
        if files := changed_files(file, rotated_file, next_ca):
            if digest_of(read_content(file.path)) not in (file.digest, rotated_file.digest):
                raise ValueError(
                    f"{file.path} was edited, but is not in force: undo that, or send the node a"
                    " SIGHUP"
                )
            # As with a push, these files must not change which program the node runs
            # (`dns_command`).
            check_push(settings, settings, config_path, files)
            # Check that the node could load the new credential.
            NodeSecrets.read(with_contents(settings, {file.path: rotated_file.content}))
            # The new contents are first written as drafts; `commit` puts them in place.
            with drafts(file.path, files) as written_drafts:
                if not is_trial:
                    written_drafts.commit()
        return rotated_file
    except OSError as error:
        fault = why_not_written(Path(error.filename or file.path).parent, error)
    except ValueError as error:
        fault = str(error)
    if credentials_must_change:
        raise ConfigError([fault])
    return file


def _refusal_error(faults: Iterable[str]) -> AdminError:
    message = "not replaced, and nothing was changed"
    return AdminError(409, "rotation_refused", message, faults=tuple(faults))
