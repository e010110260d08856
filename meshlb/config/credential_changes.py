"""Makes new admin tokens, Redis passwords and CAs, and says which files change with them.

Rotating the CA, for example, changes `issuer_file`, its history, and the `ca.pem` for clients. The
caller writes the files; `meshlb.node.config.rotations` coordinates the nodes.
"""

import hmac
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from meshlb.config.attached_files import place_of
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

CA_FILE: Final = "ca.pem"
"""The name of the file for clients, next to the `issuer_file`."""

SEED_BYTES: Final = 32

AT_ITS_SOURCE: Final = (
    "replace it where it comes from, such as a Secret of Kubernetes or a file of the container's"
    " host, and restart each node or send it a SIGHUP"
)


def new_credential(label: str, seed: bytes) -> bytes:
    """Return the content of a credential's file; the same arguments give the same content."""
    drawn = hmac.digest(seed, f"meshlb {label}".encode(), "sha256")
    if label != CA:
        return drawn.hex().encode() + b"\n"  # It may become part of a URL.
    from meshlb.config.certificates.issuer import new_authority  # Large, and rarely needed.

    made = new_authority(drawn)
    return made.chain + made.key


def why_irreplaceable(config: Path, settings: Settings, file: CredentialFile) -> str:
    """Return why meshlb must leave a credential alone, and what to do; empty if it need not."""
    path = file.path
    folder = config.absolute().parent
    if _is_provided(path):
        return f"{path} is read-only or a mount: {AT_ITS_SOURCE}"
    if place_of(str(path), Path(os.path.normpath(folder))) is None:
        return f"{path} is outside of {folder}: move it there, or {AT_ITS_SOURCE}"
    uses = [label for label, each in credential_paths(settings) if each == path]
    if len(uses) > 1:
        return f"{path} is the file of {' and '.join(uses)}: give each a file of its own"
    if file.label != CA:
        return ""
    if sum(label == CA for label, _ in credential_paths(settings)) > 1:
        return "the admin API and the Redis port have different CAs: give both one `issuer_file`"
    if not _own_cas(path, file.content):
        return (
            f"{path} has a CA that meshlb has not made: get a new one from its owner, and push it"
        )
    public = path.with_name(CA_FILE)
    for table in tables_of(settings):
        for option in ("ca", "client_ca"):
            if (named := getattr(table, option, None)) in (path, public):
                return f"`{option}` names {named} too: let it name a copy of {CA_FILE}"
    if os.path.lexists(public) and not _own_cas(public, _content(public)):
        return f"{public} has a CA that meshlb has not made: give that file another name"
    return ""


def _is_provided(path: Path) -> bool:
    """Return whether a file is read-only by its mode or its file system, or is a mount."""
    with suppress(OSError):
        if os.statvfs(path).f_flag & os.ST_RDONLY or not path.stat().st_mode & 0o222:
            return True
        mounts = Path("/proc/self/mounts").read_bytes().splitlines()
        return os.fsencode(os.path.realpath(path)) in (line.split(b" ")[1] for line in mounts)
    return False


def _content(path: Path) -> bytes:
    with suppress(ValueError):
        return read_content(path, open_to_read)
    return b""


def _own_cas(path: Path, content: bytes) -> list[bytes]:
    from meshlb.config.certificates.issuer import own_authorities

    return own_authorities(path, content)


def changed_files(
    before: CredentialFile, after: CredentialFile, coming: bytes = b""
) -> dict[Path, NewFile]:
    """Return the files that change `before` into `after`; `ca.pem` also gets the CA `coming`.

    Raises:
        ValueError, OSError: one of them cannot keep its owner, or cannot be found.
    """
    path = after.path
    files = dict[Path, NewFile]()
    if after != before:
        files[history_path(path)] = _like(path, history_content(after.history))
        files[path] = _like(path, after.content)
    if after.label == CA:
        public = path.with_name(CA_FILE)
        wanted = _own_cas(path, after.content) + _own_cas(path, coming)
        if not os.path.lexists(public):
            if files or coming:
                files[public] = _like(path, b"".join(wanted))._replace(mode=0o644)
        elif files or not set(wanted).issubset(_own_cas(public, _content(public))):
            files[public] = _like(public, b"".join(wanted))
    return files


def _like(path: Path, content: bytes) -> NewFile:
    """Return a new file that all readers of `path` can read; `ValueError` if that needs root."""
    about = path.stat()
    user = os.geteuid()
    mode = about.st_mode & 0o777
    if user == 0:
        return NewFile(content, mode, (about.st_uid, about.st_gid))
    if about.st_uid in (0, user) and about.st_gid in (os.getegid(), *os.getgroups()):
        return NewFile(content, mode, (user, about.st_gid))
    if mode & 0o004 or (about.st_uid == user and (about.st_gid == 0 or not mode & 0o040)):
        return NewFile(content, mode)
    raise ValueError(
        f"{path} belongs to another user or group, which could not read the new file: give them a"
        f" copy, and run `chown {user}:{os.getegid()} {path}`"
    )


def after_theft(
    config: Path, settings: Settings, seed: bytes, *, replaces_code: bool = False
) -> tuple[dict[Path, NewFile], list[str]]:
    """Return the files that replace all credentials at once, and a line about each credential.

    Machines with the same `seed` derive the same credentials, so none is sent. Tokens that differed
    between machines still differ. A second call with that seed changes nothing.

    Set `replaces_code` if the files were derived from an earlier seed that some machines never got.
    Each new token is then derived from the stolen token, as on those machines.

    Raises:
        ValueError: a file cannot be read.
    """
    files = dict[Path, NewFile]()
    lines = []
    for label, named in credential_paths(settings):
        path = Path(str(named))
        before = CredentialFile(label, path, read_content(path, open_to_read), read_history(path))
        if why := why_irreplaceable(config, settings, before):
            lines.append(f"{label}: NOT replaced, because {why}")
            continue
        try:
            files |= changed_files(before, _derived(before, seed, replaces_code=replaces_code))
        except OSError as error:
            raise ValueError(f"{error.filename}: {error.strerror}") from None
        lines.append(f"{label}: the new one is in {file_for_clients(before)}")
    return files, lines


def _derived(file: CredentialFile, seed: bytes, *, replaces_code: bool) -> CredentialFile:
    def successor_of(old: bytes) -> bytes:
        return new_credential(file.label, seed + old if file.label.startswith(TOKEN) else seed)

    if any(digest_of(successor_of(each.old)) == each.new for each in file.history):
        return file
    stolen = file.digest
    if replaces_code:
        stolen = next((each.old for each in file.history if each.new == file.digest), stolen)
    content = successor_of(stolen)
    if digest_of(content) == file.digest:
        return file
    ended = [each._replace(is_finished=True) for each in file.history]
    ended += [Replacement(old, digest_of(content), True) for old in (stolen, file.digest)]
    return with_history(replace(file, content=content), ended)


def with_history(file: CredentialFile, more: Sequence[Replacement]) -> CredentialFile:
    """Add replacements to a file's history; a finished one never goes back to `overlap`."""
    known = {each[:2]: each for each in file.history}
    for each in more:
        if each.is_finished or each[:2] not in known:
            known[each[:2]] = each
    return replace(file, history=tuple(known.values())[-HISTORY_MAX:])


def file_for_clients(file: CredentialFile) -> Path:
    """Return the file whose content the clients need."""
    return file.path.with_name(CA_FILE) if file.label == CA else file.path
