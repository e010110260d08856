"""Reads and writes a node's small state files: secrets, operators' overrides and known members.

Only the node's user can read these files, and each is replaced atomically.

The keyring, the overrides and the members belong to one cluster, so their files begin with the
cluster's label, a hash of its name. A node that moves to another cluster must not use them there;
if it moves back, it uses them again. A node without a cluster has a secret of its own, in
`cookie.secret`.
"""

import os
import secrets
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from meshlb.errors import StoreError, WireError
from meshlb.files.atomic_writes import fsync_directory, replacing
from meshlb.files.foreign_paths import open_to_read
from meshlb.model import CLUSTER_SECRET_BYTES, NodeName
from meshlb.store.damaged_files import DamagedFileError
from meshlb.store.retired_secrets import read_removal_markers, write_removal_markers
from meshlb.wire.codec import decode, encode, record_codec
from meshlb.wire.messages import KeyOverride, KeyringState, MemberUpdate, Message, Override
from meshlb.wire.seal import CLUSTER_LABEL_BYTES, ClusterLabel, key_id_of


def write_private(path: Path, content: bytes, *, is_durable: bool = True) -> None:
    """Atomically replace `path` with a file that has `content`, and that only this user can read.

    With `is_durable`, the file is flushed so that it survives a power cut.

    Raises:
        StoreError: the file cannot be written.
    """
    try:
        with replacing(path, _temporary_path(path), is_durable=is_durable) as file:
            file.write(content)
        if is_durable:
            fsync_directory(path.parent)
    except OSError as error:
        raise StoreError(f"{path}: {error.strerror}") from error


def _temporary_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.new")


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


def standalone_secret(data_dir: Path) -> bytes:
    """Return the secret of a node without a cluster; generate it at the first start.

    Raises:
        StoreError: the file cannot be read or written, or has no valid secret.
    """
    path = data_dir / "cookie.secret"
    secret = read_private(path)
    if secret is None:
        secret = secrets.token_bytes(CLUSTER_SECRET_BYTES)
        write_private(path, secret)
    # A file system repair may have filled part of the file with zeros, which anybody could guess.
    # Eight zero bytes in a row are taken as a sign of that.
    if len(secret) != CLUSTER_SECRET_BYTES or bytes(8) in secret:
        reason = f"expected {CLUSTER_SECRET_BYTES} bytes that are random"
        raise DamagedFileError(path, reason, "remove the file to have a new secret generated")
    return secret


NO_CLUSTER: Final = ClusterLabel(bytes(CLUSTER_LABEL_BYTES))
"""The label of a node without a cluster."""

_log = structlog.get_logger(__name__)


class ClusterFile[T]:
    """A state file that holds one value, which belongs to one cluster.

    The file consists of a magic line, the cluster's label (a hash of its name), and the packed
    value. Without a `data_dir`, nothing is saved.
    """

    _is_failing = False
    """Whether the last `try_to_save` has failed, so that the failure is already in the log."""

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
        """Describe the file `name` in `data_dir`; nothing is read yet.

        Args:
            label: the label of the node's present cluster.
            pack: turns the value into bytes.
            unpack: turns bytes into the value; raises `WireError` or `ValueError` if they are
                damaged.
            remedy: what the error for a damaged file advises the operator to do.
            is_durable: whether each save is flushed.
        """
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
        payload_start = len(self._magic) + CLUSTER_LABEL_BYTES
        content = read_private(self._path)

        # A file of another cluster is renamed, and kept in case the node returns there.
        if content is not None and content.startswith(self._magic):
            label = content[len(self._magic) : payload_start]
            # A payload of only zeros suggests damage, so the label is then not trusted either.
            if any(content[payload_start:]) and label != self._label:
                _log.warning(
                    "a state file in data_dir belongs to another cluster; it is unused, and kept"
                    " at this path",
                    kept=str(self._path_for_cluster(label)),
                )
                _rename_if_exists(self._path, self._path_for_cluster(label))
                content = None

        # If the node has been in its present cluster before, restore the file from that time.
        if content is None:
            _rename_if_exists(self._path_for_cluster(self._label), self._path)
            content = read_private(self._path)
        if content is None:
            return None

        if not content.startswith(self._magic) or len(content) < payload_start:
            reason = "its header is missing" if content else "it is empty"
            raise DamagedFileError(self._path, reason, self._remedy)
        try:
            return self._unpack(content[payload_start:])
        except (WireError, ValueError) as error:
            raise DamagedFileError(self._path, str(error), self._remedy) from error

    def peek(self) -> T | None:
        """Return the saved value, or None if it cannot be read or belongs to another cluster.

        Unlike `load`, this changes no file. It is meant for commands, which may run as root.
        """
        if self._path is not None:
            # `open_to_read` refuses a path by which another user could lead root to a file that
            # this user may not read.
            with suppress(OSError, WireError, ValueError), open_to_read(self._path) as file:
                if file.read(len(self._magic + self._label)) == self._magic + self._label:
                    return self._unpack(file.read())
        return None

    def _path_for_cluster(self, label: ClusterLabel | bytes) -> Path:
        """Return the path that the file of the cluster `label` has while the node is in another."""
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

    def try_to_save(self, value: T, log_failure: Callable[..., object], message: str) -> bool:
        """Save `value` and return whether that succeeded.

        A failure is logged with `log_failure(message, reason=…)`, but only once until a save
        succeeds again.
        """
        try:
            self.save(value)
        except StoreError as error:
            if not self._is_failing:
                log_failure(message, reason=str(error))
            self._is_failing = True
            return False
        self._is_failing = False
        return True


def _rename_if_exists(source: Path, target: Path) -> None:
    """Rename `source` to `target`; do nothing if `source` does not exist."""
    try:
        source.replace(target)
    except FileNotFoundError:
        return
    except OSError as error:
        raise StoreError(f"{source}: {error.strerror}") from error


KEYRING_FILE: Final = "keyring"


class KeyringFile(ClusterFile[KeyringState]):
    """The file with the cluster's secrets, and a second record of those that were removed.

    A removed secret must not come back into use if this file is lost. So each removal is also
    stored as a marker file in a folder of its own; see `retired_secrets`.

    Releases up to 0.3.1 save the keyring without such markers. To detect that, an empty
    `keyring.new` is left in place. Every release uses that name for its temporary file, and renames
    it when it saves. So as long as the empty file exists, the markers are complete.
    """

    @property
    def _markers_folder(self) -> Path | None:
        """The folder with the marker files of removed secrets; None without a `data_dir`."""
        name = f"retired-secrets.{self._label.hex()}"
        return None if self._path is None else self._path.with_name(name)

    def load(self) -> KeyringState | None:
        """Return the saved keyring; None if there is none for this cluster.

        Raises:
            DamagedFileError: the file is damaged, but the node can safely start without it,
                because the markers list all removed secrets.
            StoreError: the file cannot be read, or it is damaged and the markers are incomplete.
        """
        try:
            keyring = super().load()
        except DamagedFileError as damage:
            if self._has_complete_markers():
                raise
            raise StoreError(f"{damage}. Only this file said which secrets were removed") from None
        if keyring is not None:
            with suppress(StoreError):  # A full disk must not keep the node from starting.
                # A release up to 0.3.1 may have saved the keyring without markers.
                self._write_markers(keyring)
                self._declare_markers_complete()
        return keyring

    def save(self, value: KeyringState) -> None:
        self._write_markers(value)
        try:
            super().save(value)
        finally:  # A failed save removes `keyring.new` too.
            self._declare_markers_complete()

    def _declare_markers_complete(self) -> None:
        """Create the empty `keyring.new`, which shows that every removal has its marker file."""
        if self._path is not None and not self._has_complete_markers():
            with suppress(OSError):  # Without that file, a damaged keyring merely stops the node.
                os.close(
                    os.open(
                        _temporary_path(self._path), os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600
                    )
                )
                fsync_directory(self._path.parent)

    def _has_complete_markers(self) -> bool:
        if self._path is None or self._markers_folder is None:
            return False
        temporary_path = _temporary_path(self._path)
        return (
            self._markers_folder.is_dir()
            and temporary_path.is_file()
            and temporary_path.stat().st_size == 0
        )

    def removals(self, *, by: NodeName) -> tuple[KeyOverride, ...]:
        """Return the removals of secrets that the markers record, attributed to the node `by`.

        They include old removals for which the keyring no longer has space.
        """
        return (
            ()
            if self._markers_folder is None
            else read_removal_markers(self._markers_folder, by=by)
        )

    def _write_markers(self, state: KeyringState) -> None:
        """Update the marker files to match the removed and the installed secrets of `state`."""
        # `held` has the ids of all secrets that this node holds, including configured ones.
        installed = [*(key_id_of(key.secret) for key in state.installed), *state.held]
        try:
            if self._markers_folder is not None and write_removal_markers(
                self._markers_folder, state.removed, installed
            ):
                fsync_directory(self._markers_folder)
        except OSError as error:
            raise StoreError(f"{self._markers_folder}: {error.strerror}") from error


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


def _messages_file[M: (Override, MemberUpdate)](
    data_dir: Path | None,
    name: str,
    label: ClusterLabel,
    select: Callable[[Iterable[Message]], Iterable[M]],
    *,
    remedy: str,
) -> ClusterFile[Iterable[M]]:
    """Return a file for one batch of wire messages; `select` keeps those of the expected type."""
    return ClusterFile(
        data_dir,
        name,
        label,
        pack=encode,
        unpack=lambda content: select(decode(content)),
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
    """Return the file that lists the other members which were last known to be alive."""
    remedy = "remove it: the node finds the other members through `join`"
    return _messages_file(
        data_dir,
        MEMBERS_FILE,
        label,
        lambda batch: [m for m in batch if isinstance(m, MemberUpdate)],
        remedy=remedy,
    )
