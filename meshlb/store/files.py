"""Small files next to the store: secrets, the overrides of operators, and the last members.

Only this user can read them, and each is replaced as a whole or not at all. The keyring, the
overrides of operators and the members belong to one cluster. Their files begin with its *label* (a
hash of its name), because a node that moves to another cluster must not take them along; if it
moves back, it uses them again. A node without a cluster has a secret of its own, `cookie.secret`.
"""

import os
import secrets
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, Generic, TypeVar

import structlog

from meshlb.errors import StoreError, WireError
from meshlb.files.foreign_paths import open_to_read
from meshlb.model import CLUSTER_SECRET_BYTES, NodeName
from meshlb.store.damaged_files import DamagedFileError
from meshlb.store.retired_secrets import note_retired, retired_in
from meshlb.wire.codec import decode, encode, record_codec
from meshlb.wire.messages import KeyOverride, KeyringState, MemberUpdate, Message, Override
from meshlb.wire.seal import CLUSTER_LABEL_BYTES, ClusterLabel, key_id_of


def write_private(path: Path, content: bytes, *, is_durable: bool = True) -> None:
    """Replace the content of `path` with `content`, or change nothing; flush it if `is_durable`.

    Raises:
        StoreError: the file cannot be written.
    """
    draft = _draft_of(path)
    try:
        descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            if is_durable:
                os.fsync(file.fileno())
        draft.replace(path)
        if is_durable:
            flush_names(path.parent)
    except OSError as error:
        raise StoreError(f"{path}: {error.strerror}") from error


def _draft_of(path: Path) -> Path:
    return path.with_name(f"{path.name}.new")


def flush_names(directory: Path) -> None:
    """Fsync `directory`, so that new and renamed files in it survive a power cut."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def read_private(path: Path) -> bytes | None:
    """Return the content of `path`; None if there is no such file.

    Raises:
        StoreError: the file cannot be read.
    """
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StoreError(f"{path}: {error.strerror}") from error


def own_secret(data_dir: Path) -> bytes:
    """Return the secret in `data_dir`, which is generated at the first start.

    Raises:
        StoreError: the file cannot be read or written, or has no valid secret.
    """
    path = data_dir / "cookie.secret"
    secret = read_private(path)
    if secret is None:
        secret = secrets.token_bytes(CLUSTER_SECRET_BYTES)
        write_private(path, secret)
    # A repaired file system may have filled it with zeros, which anybody could guess.
    if len(secret) != CLUSTER_SECRET_BYTES or bytes(8) in secret:
        reason = f"expected {CLUSTER_SECRET_BYTES} bytes that are random"
        raise DamagedFileError(path, reason, "remove the file to have a new secret generated")
    return secret


NO_CLUSTER: Final = ClusterLabel(bytes(CLUSTER_LABEL_BYTES))
"""The label of a node without a cluster."""

_log = structlog.get_logger(__name__)

T = TypeVar("T")


class ClusterFile(Generic[T]):
    """A file with one value that belongs to a cluster; without a `data_dir` nothing is saved."""

    _is_failing = False

    def __init__(
        self,
        data_dir: Path | None,
        name: str,
        label: ClusterLabel,
        *,
        pack: Callable[[T], bytes],
        unpack: Callable[[bytes], T],
        remedy: str,
        is_durable: bool = True,
    ) -> None:
        """`unpack` raises `WireError` or `ValueError` for a damaged file; `remedy` is advice."""
        self._path = None if data_dir is None else data_dir / name
        self._magic = f"meshlb {name} 1\n".encode()
        self._label = label
        self._pack = pack
        self._unpack = unpack
        self._remedy = remedy
        self._is_durable = is_durable

    def load(self) -> T | None:
        """Return the value that was saved last; None if there is none for this cluster.

        Raises:
            StoreError: the file cannot be read, or is damaged.
        """
        if self._path is None:
            return None
        start = len(self._magic) + CLUSTER_LABEL_BYTES
        framed = read_private(self._path)
        if framed is not None and framed.startswith(self._magic):
            label = framed[len(self._magic) : start]
            if any(framed[start:]) and label != self._label:
                _log.warning(
                    "a state file in data_dir belongs to another cluster; it is unused, and kept"
                    " at this path",
                    kept=str(self._of(label)),
                )
                _move(self._path, self._of(label))
                framed = None
        if framed is None:
            _move(self._of(self._label), self._path)
            framed = read_private(self._path)
        if framed is None:
            return None
        if not framed.startswith(self._magic) or len(framed) < start:
            reason = "its header is missing" if framed else "it is empty"
            raise DamagedFileError(self._path, reason, self._remedy)
        try:
            return self._unpack(framed[start:])
        except (WireError, ValueError) as error:
            raise DamagedFileError(self._path, str(error), self._remedy) from error

    def peek(self) -> T | None:
        """Return the value if it can be read, and change nothing; for commands, also as root."""
        if self._path is not None:
            with suppress(OSError, WireError, ValueError), open_to_read(self._path) as file:
                if file.read(len(self._magic + self._label)) == self._magic + self._label:
                    return self._unpack(file.read())
        return None

    def _of(self, label: ClusterLabel | bytes) -> Path:
        """Return where the file of a cluster is while the node belongs to another one."""
        assert self._path is not None
        return self._path.with_name(f"{self._path.name}.{label.hex()}")

    def save(self, value: T) -> None:
        """Replace the saved value with `value`.

        Raises:
            StoreError: the file cannot be written; the old one stays.
        """
        if self._path is not None:
            content = self._magic + self._label + self._pack(value)
            write_private(self._path, content, is_durable=self._is_durable)

    def try_to_save(self, value: T, complain: Callable[..., object], complaint: str) -> bool:
        """Save `value` and return whether that succeeded.

        If it fails, `complain` logs `complaint`, once until a value can be saved again.
        """
        try:
            self.save(value)
        except StoreError as error:
            if not self._is_failing:
                complain(complaint, reason=str(error))
            self._is_failing = True
            return False
        self._is_failing = False
        return True


def _move(source: Path, target: Path) -> None:
    try:
        source.replace(target)
    except FileNotFoundError:
        return
    except OSError as error:
        raise StoreError(f"{source}: {error.strerror}") from error


KEYRING_FILE: Final = "keyring"


class KeyringFile(ClusterFile[KeyringState]):
    """The keyring file. `retired_secrets` keeps a second record (*notes*) of removed secrets.

    Releases up to 0.3.1 save the keyring without notes. To detect that, an empty `keyring.new` is
    left in place: every release renames that file when it saves, so while it exists, the notes are
    complete.
    """

    @property
    def _retired(self) -> Path | None:
        name = f"retired-secrets.{self._label.hex()}"
        return None if self._path is None else self._path.with_name(name)

    def load(self) -> KeyringState | None:
        """Return the keyring; raise `DamagedFileError` only if a node can safely do without it."""
        try:
            kept = super().load()
        except DamagedFileError as damage:
            if self._has_complete_notes():
                raise
            raise StoreError(f"{damage}. Only this file said which secrets were removed") from None
        if kept is not None:
            with suppress(StoreError):  # A full disk must not keep the node from starting.
                self._note(kept)  # A release up to 0.3.1 may have written it.
                self._mark_notes_complete()
        return kept

    def save(self, value: KeyringState) -> None:
        self._note(value)
        super().save(value)
        self._mark_notes_complete()

    def _mark_notes_complete(self) -> None:
        if self._path is not None and not self._has_complete_notes():
            with suppress(OSError):  # Without the mark, a damaged keyring stops the node.
                os.close(
                    os.open(_draft_of(self._path), os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
                )
                flush_names(self._path.parent)

    def _has_complete_notes(self) -> bool:
        if self._path is None or self._retired is None:
            return False
        draft = _draft_of(self._path)
        return self._retired.is_dir() and draft.is_file() and draft.stat().st_size == 0

    def removals(self, *, by: NodeName) -> tuple[KeyOverride, ...]:
        """Return all removals, also those that no longer fit the keyring; see `retired_in`."""
        return () if self._retired is None else retired_in(self._retired, by=by)

    def _note(self, state: KeyringState) -> None:
        installed = [*(key_id_of(key.secret) for key in state.installed), *state.held]
        try:
            if self._retired is not None and note_retired(self._retired, state.removed, installed):
                flush_names(self._retired)
        except OSError as error:
            raise StoreError(f"{self._retired}: {error.strerror}") from error


_pack_keyring, _unpack_keyring = record_codec(KeyringState)


def keyring_file(data_dir: Path | None, label: ClusterLabel) -> KeyringFile:
    """Return the file for the keyring in `data_dir`."""
    return KeyringFile(
        data_dir,
        KEYRING_FILE,
        label,
        pack=_pack_keyring,
        unpack=_unpack_keyring,
        remedy=(
            "move it away, and configure a secret that the cluster uses now: the others come "
            "back from the other nodes"
        ),
    )


OVERRIDES_FILE: Final = "overrides"
MEMBERS_FILE: Final = "members"

M = TypeVar("M", Override, MemberUpdate)


def _messages_file(
    data_dir: Path | None,
    name: str,
    label: ClusterLabel,
    pick: Callable[[Iterable[Message]], Iterable[M]],
    *,
    remedy: str,
) -> ClusterFile[Iterable[M]]:
    """Return a file for one batch of messages; `pick` returns those of the expected kinds."""
    return ClusterFile(
        data_dir,
        name,
        label,
        pack=encode,
        unpack=lambda content: pick(decode(content)),
        remedy=remedy,
    )


def overrides_file(data_dir: Path | None, label: ClusterLabel) -> ClusterFile[Iterable[Override]]:
    """Return the file for operators' overrides of backend states and settings in `data_dir`."""
    remedy = (
        "move it away: the other nodes still have the overrides of operators, and send them again"
    )
    return _messages_file(
        data_dir,
        OVERRIDES_FILE,
        label,
        lambda batch: [m for m in batch if isinstance(m, Override)],
        remedy=remedy,
    )


def members_file(data_dir: Path | None, label: ClusterLabel) -> ClusterFile[Iterable[MemberUpdate]]:
    """Return the file for the other members that were live last."""
    remedy = "remove it: the node finds the other members through `join`"
    return _messages_file(
        data_dir,
        MEMBERS_FILE,
        label,
        lambda batch: [m for m in batch if isinstance(m, MemberUpdate)],
        remedy=remedy,
    )
