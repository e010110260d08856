"""Replaces an admin token, the Redis password or the CA on all nodes that share it.

A *rotation* works like a configuration push: every live node tries to write the files, the decision
is stored in a replicated value, and a node that was away catches up from it. That value is separate
from the pushed file, so a rotation needs no push, and pushes through releases up to 0.4.1 cannot
drop it.

Each new credential is encrypted with the one that it replaces. So a node with a token of its own
keeps it, and neither that node nor a witness learns the token of the others. A member that has
stolen the old credential could read the new one. After `credential_changes.after_theft`, no node
applies the thief's rotations, even if it gets the stolen credential back.

The operator *begins* a rotation, updates the clients, and *finishes* it, which revokes the old
credential. For each of the two steps, `rotate` asks all members for a trial, stores the step in the
value, and asks them to apply it. Each member then runs `_follow`, which writes its files and
reloads them.

Spec: protocol/spec/broadcast.md, B110 to B112.
"""

import hmac
import math
import os
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import dropwhile
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import structlog
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshlb.cluster.asking import FAULT_CHARACTERS_MAX, Inquiry
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.secrets import LOCKED_DOWN
from meshlb.cluster.values.replicated_values import OWN_KEYS, ReplicatedValues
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
from meshlb.core.consensus.value import Value
from meshlb.errors import AdminError, ConfigError, NoMajorityError, StoreError, ValuesError
from meshlb.files.disk_threads import in_own_thread
from meshlb.model import NodeName
from meshlb.node.config.common_file import AGAIN_S, CommonFile
from meshlb.node.config.reloading import PartlyAppliedError, Reloader, errors_as_faults
from meshlb.node.credentials import NodeSecrets
from meshlb.views import RotationView
from meshlb.wire.topics import PayloadCodec, Topic
from meshlb.wire.versions import Feature

KEY: Final = OWN_KEYS + b"rotations"

ANSWER_S_MAX: Final = 30.0
"""How long a member may take to try out a rotation, and again to apply it."""

OVERDUE_MS: Final = 7 * 86_400_000
"""The age at which an unfinished rotation becomes a finding. It is never finished automatically,
because that would lock out forgotten clients at a time when nobody watches."""

NONCE_BYTES: Final = 12

log = structlog.get_logger("meshlb.configuration")


class Rotation(NamedTuple):
    """A `Replacement` on which the nodes have agreed."""

    label: str
    """The name of the credential, as `meshlb keys rotate` takes it."""
    old: bytes
    new: bytes
    """The SHA-256 digests of the replaced credential and of its successor."""
    is_finished: bool
    sealed: bytes = b""
    """The new content, which only a holder of the old credential can read."""
    begun_ms: int = 0

    @classmethod
    def of(cls, file: CredentialFile, now_ms: int) -> Self:
        """Make a successor for the credential in `file`."""
        content = new_credential(file.label, os.urandom(SEED_BYTES))
        nonce = os.urandom(NONCE_BYTES)
        sealed = nonce + _cipher(file).encrypt(nonce, content, None)
        return cls(file.label, file.digest, digest_of(content), False, sealed, now_ms)

    def content_after(self, file: CredentialFile) -> bytes:
        """Return the new content; raise `ValueError` if it cannot be decrypted."""
        try:
            return _cipher(file).decrypt(self.sealed[:NONCE_BYTES], self.sealed[NONCE_BYTES:], None)
        except (InvalidTag, ValueError):
            raise ValueError(
                f"the cluster has lost the new content of {file.path}: copy that file from another"
                " node, and send this one a SIGHUP"
            ) from None


def _cipher(file: CredentialFile) -> AESGCM:
    # The credential is the message, not the key: HMAC replaces a long key by its SHA-256, and all
    # members know that digest.
    return AESGCM(hmac.digest(b"meshlb rotation", normalized(file.content), "sha256"))


Rotations = tuple[Rotation, ...]

_VALUE: Final = PayloadCodec(Rotations)
_ROWS: Final = PayloadCodec(tuple[Any, ...])
ROTATED: Final = Topic("rotated", tuple[bytes, ...])
"""The digests of all replaced credentials, from which a peer sees that it has missed a rotation."""


class RotationQuery(NamedTuple):
    """A request to follow the shared value, and to report on one rotation."""

    rotation: Rotation
    is_trial: bool
    """True if the rotation is only to be tried out, as it is not in the shared value yet."""


class RotationReport(NamedTuple):
    """The answer to a `RotationQuery`."""

    is_shared: bool
    """False if the node has another credential, or none."""
    fault: str


def rotated(file: CredentialFile, rotations: Rotations) -> tuple[CredentialFile, bytes]:
    """Return `file` after these rotations, and the CA that is about to replace it, if any.

    Nodes check tokens and passwords, so they can accept two. Clients check the CA, so nodes keep
    the old one until all clients trust both.
    """
    coming = b""
    for each in rotations:
        if each.label == file.label and each.old == file.digest:
            if file.label == CA and not each.is_finished:
                coming = each.content_after(file)
            else:
                file = replace(file, content=each.content_after(file))
    history = list[Replacement]()
    digest = file.digest
    for each in reversed(rotations):
        if each.new == digest:
            history.insert(0, Replacement(each.old, each.new, each.is_finished))
            digest = each.old
    return with_history(file, history), coming


def can_restore(file: CredentialFile, rotations: Rotations) -> bool:
    """Return whether `rotations` repeat all replacements since the revoked credential in `file`.

    The replacement after a theft is not among `rotations`, which may have the thief's instead.
    """
    since = [*dropwhile(lambda each: each.old != file.digest, file.history)]
    successors = {each.old: each.new for each in reversed(rotations) if each.label == file.label}
    return bool(since) and all(successors.get(each.old) == each.new for each in since)


def with_rotation(new: Rotation, rotations: Rotations) -> Rotations:
    """Add a rotation, or finish it. Of two that begin at the same time, the first one stays."""
    if all((each.label, each.old) != (new.label, new.old) for each in rotations):
        return (*rotations, new)[-HISTORY_MAX:]
    return tuple(new if each.new == new.new and new.is_finished else each for each in rotations)


def repacked(rotations: Rotations, before: bytes) -> bytes:
    """Pack `rotations`, keeping any fields of later releases from the packed value `before`."""
    rows = _ROWS.unpack(before) if before else ()
    unknown = {row[1:3]: row[len(Rotation._fields) :] for row in rows}
    return _ROWS.pack(tuple((*it, *unknown.get((it.old, it.new), ())) for it in rotations))


class CredentialRotator:
    """One node's part in rotations, during one membership.

    Attributes:
        faults: why this node cannot follow the rotation of a credential, by its label.
    """

    def __init__(
        self, mesh: Mesh, common: CommonFile, *, values: ReplicatedValues, reloader: Reloader
    ) -> None:
        """Follow the rotations whenever `common` has followed the pushes."""
        self._mesh = mesh
        self._common = common
        self._values = values
        self._reloader = reloader
        self._rotations: Rotations = ()
        self._followed: object = None
        """The inputs of the last `_follow`, so that the same work is not done again."""
        self._retry_at = -math.inf
        self._turn = trio.Lock()
        self.faults: dict[str, str] = {}
        self._inquiry = Inquiry(
            mesh,
            "rotation",
            RotationQuery,
            RotationReport,
            self._report,
            feature=Feature.ROTATION,
            refusal=lambda: RotationReport(False, LOCKED_DOWN),
        )
        common.follow_rotations = partial(self._follow, is_asked=False)
        mesh.broadcasts.handle(ROTATED, self._receive_rotated)
        mesh.best_effort.watch(opened=self._send_rotations)

    async def run(self) -> None:
        """Answer the other members until cancelled."""
        await self._inquiry.run()

    @property
    def _files(self) -> dict[str, CredentialFile]:
        return {each.label: each for each in self._reloader.credentials.files}

    def unfinished(self) -> dict[str, Rotation]:
        """Return the rotations that wait for `--finish`, by the labels of their credentials."""
        latest = filter(None, map(self._latest, self._files.values()))
        return {each.label: each for each in latest if not each.is_finished}

    def overdue(self) -> tuple[str, ...]:
        """Return the credentials whose rotation should have been finished by now."""
        return tuple(
            label
            for label, each in self.unfinished().items()
            if 0 < each.begun_ms < self._values.clock_ms() - OVERDUE_MS
        )

    def _latest(self, file: CredentialFile) -> Rotation | None:
        """Return the last rotation of a credential; its file knows it too, if stores were lost."""
        digest = file.digest
        for each in reversed(self._rotations):
            if each.new == digest or (each.label, each.old) == (file.label, digest):
                return each._replace(label=file.label)  # A token may have been renamed.
        return next((Rotation(file.label, *it) for it in file.history if it.new == digest), None)

    # At the node that is asked -------------------------------------------------------------

    async def rotate(self, label: str, *, finish: bool) -> RotationView:
        """Begin or finish a rotation. If that was done before, only check that it is in force.

        Raises:
            AdminError: nothing has changed, unless the error says so.
        """
        if older := self._mesh.lacking(Feature.ROTATION):
            raise _refused(
                f"{name}: its release cannot do this; upgrade it first" for name in older
            )
        try:
            await self._follow()
            file, rotation = await self._next_step(label, finish=finish)
            if is_new := rotation != self._latest(file):
                await self._try_out(rotation)
                await self._change(partial(with_rotation, rotation))
        except (ValuesError, StoreError) as error:
            message = f"the nodes cannot agree now ({error}); run this again once they can"
            raise AdminError(409, "no_majority", message) from None
        reports, faults, away = await self._ask(self._latest(file) or rotation, is_trial=False)
        return RotationView(
            file=str(file_for_clients(file)),
            is_repeated=not is_new,
            applied_by=tuple(name for name in reports if reports[name] == (True, "")),
            own=tuple(name for name in reports if reports[name] == (False, "")),
            away=away,
            failed=faults,
        )

    async def _next_step(self, label: str, *, finish: bool) -> tuple[CredentialFile, Rotation]:
        if (file := self._files.get(label)) is None:
            known = ", ".join(self._files) or "none"
            message = f"this node's configuration has no {label}; its credentials are: {known}"
            raise AdminError(404, "unknown_credential", message)
        latest = self._latest(file)
        if finish and latest is None:
            message = f"there is nothing to finish; begin with `meshlb keys rotate {label}`"
            raise AdminError(409, "not_begun", message)
        if fault := self.faults.get(label):
            raise _refused([f"{self._mesh.name}: {fault}"])
        if latest is None or (latest.is_finished and not finish):
            return file, await in_own_thread(Rotation.of, file, self._values.clock_ms())
        return file, latest._replace(is_finished=finish)

    async def _try_out(self, rotation: Rotation) -> None:
        _, faults, _ = await self._ask(rotation, is_trial=True)
        if faults:
            raise _refused(f"{name}: {fault}" for name, fault in faults.items())

    async def _ask(
        self, rotation: Rotation, *, is_trial: bool
    ) -> tuple[dict[NodeName, RotationReport], dict[str, str], tuple[NodeName, ...]]:
        """Return the reports, the faults of live members, and the members that are away."""
        if keys := self._mesh.keys:  # A thief who learnt the new digest could forge a predecessor.
            keys.refuse_in_lockdown()
        query = RotationQuery(rotation, is_trial)
        reports, missing, _ = await self._inquiry.ask(query, timeout_s=ANSWER_S_MAX)
        live = {member.name for member in self._mesh.proxies() if member.is_live}
        faults = {str(name): each.fault for name, each in reports.items() if each.fault}
        faults |= {name: why for name, why in missing.items() if name in live}
        return reports, faults, tuple(name for name in missing if name not in live)

    async def _change(self, step: Callable[[Rotations], Rotations]) -> None:
        def change(present: Value | None) -> tuple[Value | None, Rotations]:
            if self._values.is_alone:
                raise NoMajorityError("this node is cut off from the majority")
            try:
                before = () if present is None else _VALUE.unpack(present.data)
            except ValueError:
                before = ()
            after = step(before)
            if after == before:
                return present, after
            return Value(repacked(after, present.data if present and before else b""), 0), after

        self._rotations = await self._values.change(KEY, change)

    # At every node -------------------------------------------------------------------------

    def _send_rotations(self, peer: NodeName) -> None:
        if self._rotations:
            self._mesh.best_effort.post(ROTATED, tuple(it.old for it in self._rotations), to=peer)

    def _receive_rotated(self, sender: NodeName, replaced: tuple[bytes, ...]) -> None:
        if any({each.digest, each.earlier}.intersection(replaced) for each in self._files.values()):
            self._common.may_have_missed_rotation = True
            self._common.wake()

    async def _report(self, query: RotationQuery) -> RotationReport:
        try:
            with errors_as_faults():
                await self._follow()
                return await self._report_on(*query)
        except ConfigError as error:
            return RotationReport(False, str(error))

    async def _report_on(self, rotation: Rotation, is_trial: bool) -> RotationReport:
        file = self._files.get(rotation.label)
        fault = self.faults.get(rotation.label, "")
        if file is None or file.digest not in (rotation.old, rotation.new):
            return RotationReport(False, fault)
        if is_trial and (not fault or file.digest == rotation.new):  # Finishing may end the fault.
            async with self._turn:
                planned = with_rotation(rotation, self._rotations)
                fault = await self._apply(rotation.label, planned, is_trial=True)
        return RotationReport(True, fault)

    async def _follow(self, *, is_asked: bool = True) -> None:
        """Read the value, and bring the files and the credentials in force up to date.

        Raises:
            ValuesError, StoreError: the value cannot be read now.
        """
        async with self._turn:
            if self._files:
                await self._change(lambda rotations: rotations)
            state = self._rotations, self._reloader.credentials.files, self._reloader.loaded_at
            may_retry = is_asked or trio.current_time() >= self._retry_at
            if state == self._followed and not (self.faults and may_retry):
                return
            faults = {label: await self._apply(label, state[0]) for label in self._files}
            for label, fault in faults.items():
                if fault and fault != self.faults.get(label):
                    log.error("cannot apply a rotated credential", credential=label, reason=fault)
            self.faults = {label: fault for label, fault in faults.items() if fault}
            self._followed = None if self._is_locked_down else state

    @property
    def _is_locked_down(self) -> bool:
        """Whether a thief's rotation could overwrite what `keys rotate --stolen` is writing."""
        return self._mesh.keys is not None and self._mesh.keys.is_locked_down

    async def _apply(self, label: str, rotations: Rotations, *, is_trial: bool = False) -> str:
        """Apply the rotations of one credential; return why that has failed, if it has."""
        settings = self._reloader.settings
        file = self._files.get(label)
        if file is None or self._is_locked_down or not (rotations or label == CA):
            return ""
        if file in self._reloader.credentials.refused and not can_restore(file, rotations):
            return why_refused(file) if is_trial else ""  # It has a finding of its own.
        write = partial(write_rotated, self._common.file.path, settings, is_trial=is_trial)
        try:
            with errors_as_faults():
                after = await in_own_thread(write, file, rotations)
            # A failed attempt may have changed `file` without reaching the Redis port.
            if (after != file or label in self.faults) and not is_trial:
                if not await self._reloader.use_files(settings, {file.path: after.content}):
                    return "the node is being reloaded, upgraded or stopped; try again"
                log.info("credential rotated", credential=label, overlap=bool(after.earlier))
                self._common.broadcast_token()
        except ConfigError as error:
            if isinstance(error, PartlyAppliedError):  # The applied part wakes `_follow` at once.
                self._retry_at = trio.current_time() + AGAIN_S
            return "; ".join(error.faults)[:FAULT_CHARACTERS_MAX]
        return ""


def write_rotated(
    config: Path, settings: Settings, file: CredentialFile, rotations: Rotations, *, is_trial: bool
) -> CredentialFile:
    """Apply `rotations` to the credential `file` on disk, and return the resulting credential.

    If the right credentials are in force, this only updates the history and `ca.pem`, if it can:
    a push may have brought another CA.

    Raises:
        ConfigError: the files cannot be written, or the node could not use them.
    """
    is_due = True  # A failure is raised only if the credentials have to change.
    try:
        after, coming = rotated(file, rotations)
        if after == file and file.label != CA:
            return file
        is_due = (after.content, after.earlier) != (file.content, file.earlier) or bool(coming)
        if why := why_irreplaceable(config, settings, file):
            raise ValueError(why)
        recover(file.path)  # A crash may have left the old CA in `ca.pem`.
        if files := changed_files(file, after, coming):
            if digest_of(read_content(file.path)) not in (file.digest, after.digest):
                raise ValueError(
                    f"{file.path} was edited, but is not in force: undo that, or send the node a"
                    " SIGHUP"
                )
            check_push(settings, settings, config, files)
            NodeSecrets.read(with_contents(settings, {file.path: after.content}))
            with drafts(file.path, files) as made:
                if not is_trial:
                    made.commit()
        return after
    except OSError as error:
        fault = why_not_written(Path(error.filename or file.path).parent, error)
    except ValueError as error:
        fault = str(error)
    if is_due:
        raise ConfigError([fault])
    return file


def _refused(faults: Iterable[str]) -> AdminError:
    message = "not replaced, and nothing was changed"
    return AdminError(409, "rotation_refused", message, faults=tuple(faults))
