"""Makes new admin tokens, Redis passwords and CAs, and works out which files change with them.

Rotating the CA, for example, changes `issuer_file` (the CA's certificate and key), its history, and
the `ca.pem` for clients. The caller writes the files; `node/config/rotations.py` coordinates the
nodes.

A label names a credential: `token`, `token NAME`, `redis-password` or `ca`. Its history is a file
with the digests of the old and the new credential of each rotation. A rotation is finished once the
old credential is revoked.
"""

import hmac
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from meshlb.config.attached_files import path_inside
from meshlb.config.credential_files import (
    CA,
    HISTORY_MAX,
    TOKEN,
    CredentialFile,
    Replacement,
    credential_paths,
    digest_of,
    history_content,
    history_path,
    read_history,
)
from meshlb.config.drafts import NewFile
from meshlb.config.kept_files import tables_of
from meshlb.config.loader import read_content
from meshlb.config.schema import Settings
from meshlb.files.foreign_paths import open_to_read
from meshlb.files.mounts import mounts_in
lazy from meshlb.config.certificates.issuer import meshlb_cas_in, new_authority

CA_FILE: Final = "ca.pem"
"""The name of the file with the CA certificates for clients, next to the `issuer_file`."""

SEED_BYTES: Final = 32

REPLACE_AT_SOURCE_ADVICE: Final = (
    "replace it where it comes from, such as a Secret of Kubernetes or a file of the container's"
    " host, and restart each node or send it a SIGHUP"
)


def new_credential(label: str, seed: bytes) -> bytes:
    """Derive the content of a new credential's file from `seed`, deterministically."""
    key_material = hmac.digest(seed, f"meshlb {label}".encode(), "sha256")
    if label != CA:
        return key_material.hex().encode() + b"\n"  # Hexadecimal, as it may become part of a URL.
    authority = new_authority(key_material)
    return authority.chain + authority.key


def why_irreplaceable(config_path: Path, settings: Settings, file: CredentialFile) -> str:
    """Return why meshlb must not rotate a credential, and what to do; empty if it may."""
    path = file.path
    folder = config_path.absolute().parent
    if _is_read_only_or_mounted(path):
        return f"{path} is read-only or a mount: {REPLACE_AT_SOURCE_ADVICE}"
    if path_inside(str(path), Path(os.path.normpath(folder))) is None:
        return f"{path} is outside of {folder}: move it there, or {REPLACE_AT_SOURCE_ADVICE}"
    labels = [label for label, other_path in credential_paths(settings) if other_path == path]
    if len(labels) > 1:
        return f"{path} is the file of {' and '.join(labels)}: give each a file of its own"
    if file.label != CA:
        return ""

    # The remaining obstacles apply only to a CA.
    if sum(label == CA for label, _ in credential_paths(settings)) > 1:
        return "the admin API and the Redis port have different CAs: give both one `issuer_file`"
    if not _cas_made_by_meshlb(path, file.content):
        return (
            f"{path} has a CA that meshlb has not made: get a new one from its owner, and push it"
        )
    ca_path = path.with_name(CA_FILE)
    for table in tables_of(settings):
        for option in ("ca", "client_ca"):
            if (option_file := getattr(table, option, None)) in (path, ca_path):
                return f"`{option}` names {option_file} too: let it name a copy of {CA_FILE}"
    if os.path.lexists(ca_path) and not _cas_made_by_meshlb(ca_path, _content_or_empty(ca_path)):
        return f"{ca_path} has a CA that meshlb has not made: give that file another name"
    return ""


def _is_read_only_or_mounted(path: Path) -> bool:
    """Return whether a file is read-only by its mode or its file system, or is a mount."""
    with suppress(OSError):
        if os.statvfs(path).f_flag & os.ST_RDONLY or not path.stat().st_mode & 0o222:
            return True
        mount_points = (mount for mount, _ in mounts_in(Path("/proc/self/mounts")))
        return Path(os.path.realpath(path)) in mount_points
    return False


def _content_or_empty(path: Path) -> bytes:
    with suppress(ValueError):
        return read_content(path, open_to_read)
    return b""


def _cas_made_by_meshlb(path: Path, content: bytes) -> list[bytes]:
    return meshlb_cas_in(path, content)


def changed_files(
    before: CredentialFile, after: CredentialFile, next_ca: bytes = b""
) -> dict[Path, NewFile]:
    """Return the files to write in order to change the credential `before` into `after`.

    `next_ca` is the content of a CA that is about to be used, if any. It is added to the clients'
    `ca.pem` in advance.

    Raises:
        ValueError, OSError: a file cannot keep its owner, or cannot be found.
    """
    path = after.path
    files = dict[Path, NewFile]()
    if after != before:
        files[history_path(path)] = _new_file_with_access_of(path, history_content(after.history))
        files[path] = _new_file_with_access_of(path, after.content)

    if after.label == CA:
        ca_path = path.with_name(CA_FILE)
        wanted_cas = _cas_made_by_meshlb(path, after.content) + _cas_made_by_meshlb(path, next_ca)
        if not os.path.lexists(ca_path):
            if files or next_ca:
                # This file has no key, so everybody may read it.
                files[ca_path] = _new_file_with_access_of(path, b"".join(wanted_cas))._replace(
                    mode=0o644
                )
        elif files or not set(wanted_cas).issubset(
            _cas_made_by_meshlb(ca_path, _content_or_empty(ca_path))
        ):
            files[ca_path] = _new_file_with_access_of(ca_path, b"".join(wanted_cas))
    return files


def _new_file_with_access_of(path: Path, content: bytes) -> NewFile:
    """Return a new file with `content` that all readers of `path` can read.

    Raises:
        ValueError: only root could give the file the owner or group that this needs.
    """
    status = path.stat()
    uid = os.geteuid()
    mode = status.st_mode & 0o777
    if uid == 0:
        return NewFile(content, mode, (status.st_uid, status.st_gid))
    # The group can be kept. If the owner was root, root can still read the file.
    if status.st_uid in (0, uid) and status.st_gid in (os.getegid(), *os.getgroups()):
        return NewFile(content, mode, (uid, status.st_gid))
    # The group cannot be kept, or the owner cannot. That is harmless if everybody may read the file
    # (0o004), or if it is ours and its group is root's or may not read it (0o040).
    if mode & 0o004 or (status.st_uid == uid and (status.st_gid == 0 or not mode & 0o040)):
        return NewFile(content, mode)
    raise ValueError(
        f"{path} belongs to another user or group, which could not read the new file: give them a"
        f" copy, and run `chown {uid}:{os.getegid()} {path}`"
    )


def replacements_after_theft(
    config_path: Path, settings: Settings, seed: bytes, *, replaces_code: bool = False
) -> tuple[dict[Path, NewFile], list[str]]:
    """Return the files that replace all credentials after a theft, and a report line for each one.

    `meshlb keys rotate --stolen` derives `seed` from a code that the operator gives to each
    machine. Machines with the same `seed` derive the same credentials, so none has to be sent.
    Tokens that differed between machines still differ. A second call with that seed changes
    nothing.

    Set `replaces_code` if the files were derived from an earlier code that some machines never got.
    Each new token is then derived from the stolen token, as on those machines.

    Raises:
        ValueError: a file cannot be read.
    """
    files = dict[Path, NewFile]()
    report = []
    for label, configured_path in credential_paths(settings):
        path = Path(str(configured_path))
        before = CredentialFile(label, path, read_content(path, open_to_read), read_history(path))
        if why := why_irreplaceable(config_path, settings, before):
            report.append(f"{label}: NOT replaced, because {why}")
            continue
        try:
            files |= changed_files(
                before, _with_derived_credential(before, seed, replaces_code=replaces_code)
            )
        except OSError as error:
            raise ValueError(f"{error.filename}: {error.strerror}") from None
        report.append(f"{label}: the new one is in {file_for_clients(before)}")
    return files, report


def _with_derived_credential(
    file: CredentialFile, seed: bytes, *, replaces_code: bool
) -> CredentialFile:
    """Return `file` with the credential that `seed` derives, and with all earlier ones revoked."""

    def successor_of(old: bytes) -> bytes:
        # A token also depends on the old token's digest, so that different tokens stay different.
        return new_credential(file.label, seed + old if file.label.startswith(TOKEN) else seed)

    # The history shows that this seed has been applied before.
    if any(digest_of(successor_of(rotation.old)) == rotation.new for rotation in file.history):
        return file

    stolen_digest = file.digest
    if replaces_code:  # The stolen credential is the predecessor of the current one.
        stolen_digest = next(
            (rotation.old for rotation in file.history if rotation.new == file.digest),
            stolen_digest,
        )
    content = successor_of(stolen_digest)
    if digest_of(content) == file.digest:
        return file

    finished = [rotation._replace(is_finished=True) for rotation in file.history]
    finished += [
        Replacement(old, digest_of(content), is_finished=True)
        for old in (stolen_digest, file.digest)
    ]
    return with_history(replace(file, content=content), finished)


def with_history(file: CredentialFile, rotations: Sequence[Replacement]) -> CredentialFile:
    """Return `file` with `rotations` added to its history; a finished rotation stays finished."""
    # The key of a rotation is its (old, new) pair of digests.
    by_digests = {rotation[:2]: rotation for rotation in file.history}
    for rotation in rotations:
        if rotation.is_finished or rotation[:2] not in by_digests:
            by_digests[rotation[:2]] = rotation
    return replace(file, history=tuple(by_digests.values())[-HISTORY_MAX:])


def file_for_clients(file: CredentialFile) -> Path:
    """Return the file whose content the clients need."""
    return file.path.with_name(CA_FILE) if file.label == CA else file.path
