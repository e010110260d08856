"""The files that come with a pushed configuration, and which of them a node writes.

Files that the push does not change stay as they are on this node, whoever wrote them. A file that
was edited by hand since the previous push is overwritten only with `--force`. A credential that a
rotation has replaced never comes back, not even with `--force`. The files are moved into place by
`meshlb.node.config.common_file`.
"""

import glob
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.config import includes
from meshlb.config.attached_files import place_of
from meshlb.config.credential_files import digest_of, read_history, was_replaced
from meshlb.config.drafts import NewFile
from meshlb.config.file import COPY, copy_of
from meshlb.config.loader import read_content
from meshlb.core.configuration.common_file import AttachedFile, PushedFile
from meshlb.errors import ConfigError

MODE: Final = 0o640
"""The mode of a new file: as it may contain a secret, only the node and its group can read it."""

FORCE: Final = "--force replaces it and keeps a copy"


class _DifferingFile(NamedTuple):
    """A file whose content on this node differs from the pushed one."""

    name: str
    path: Path
    content: bytes
    since_ms: int
    here: bytes | None
    """The content on this node; None if the file does not exist."""


def with_present_credentials(config: Path, beside: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the files of a push, with each rotated credential replaced by the current one.

    If the current one has been edited on this node, the file is left out.
    """
    files = dict(beside)
    for name, content in beside.items():
        path = place_of(name, config.absolute().parent)
        if path is not None and was_replaced(path, content):
            del files[name]
            with suppress(ValueError):
                if _is_from_rotation(path, here := read_content(path)):
                    files[name] = here
    return files


def brought(
    config: Path,
    file: PushedFile,
    number: int,
    *,
    former: Mapping[str, AttachedFile],
    is_forced: bool,
) -> dict[Path, NewFile]:
    """Return the files to write for the push `file`, plus backups of content that would be lost.

    Args:
        config: the configuration file of this node.
        file: the pushed configuration.
        number: the number of this push, for the names of copies.
        former: the files that came with the previous push.
        is_forced: whether to replace files that were changed by hand since then.

    Raises:
        ConfigError: lists each file that was changed by hand, or that cannot be placed here.
    """
    new: dict[Path, NewFile] = {}
    faults = []
    for each in _differing(config, file):
        known = former.get(each.name)
        before = None if known is None else known.content
        if each.content != before != each.here and _is_from_rotation(each.path, each.here):
            before = None  # A rotation wrote the file, so it is not a manual edit.
        if not is_forced and each.content != before and (copy := _replaced_copy(each)):
            faults.append(
                f"{each.name} is outdated: a push has replaced this content, see {copy}. Update"
                " your copy, or use --force to go back to it"
            )
        elif each.here is None or is_forced or each.here == before:
            new |= _written(each, number, is_known=each.here == before)
        elif before is None:
            from meshlb.config.certificates.loading import names_in  # Large, and rarely needed.

            lost = names_in(each.here) - names_in(each.content)
            if lost:
                faults.append(
                    f"{each.path} is a certificate for {', '.join(sorted(lost))}, but the pushed"
                    " one is not. If each node has its own certificate, name it in the"
                    f" `own_file`; otherwise {FORCE}"
                )
            new |= _written(each, number, is_known=False)
        elif each.content != before:
            faults.append(f"{each.path} was edited on that node after push {number - 1}; {FORCE}")
    if faults:
        raise ConfigError(faults)
    return new


def _is_from_rotation(path: Path, content: bytes | None) -> bool:
    """Return whether the last rotation of `path` has written `content`."""
    return any(digest_of(content or b"") == each.new for each in read_history(path)[-1:])


def _replaced_copy(each: _DifferingFile) -> Path | None:
    """Return a backup that has the pushed content, which proves that content outdated."""
    for copy in each.path.parent.glob(f"{glob.escape(each.path.name)}{COPY}*"):
        with suppress(ValueError):
            if read_content(copy) == each.content:
                return copy
    return None


def missed(config: Path, file: PushedFile, number: int) -> dict[Path, NewFile]:
    """Return the files to write on a node that missed the push; later manual changes are kept."""
    new: dict[Path, NewFile] = {}
    for each in _differing(config, file):
        if each.here is None or each.path.stat().st_mtime <= each.since_ms / 1_000:
            new |= _written(each, number, is_known=each.here is None)
    return new


def _differing(config: Path, file: PushedFile) -> Iterator[_DifferingFile]:
    folder = config.absolute().parent
    included = set(includes.among(file.beside, includes.shared_patterns(file.content)))
    for name, (content, since_ms) in file.beside.items():
        path = place_of(name, folder)
        if path is None:
            raise ConfigError(
                [f"{name} is not in {folder}: a push writes files only to that folder or below it"]
            )
        try:
            here = read_content(path) if path.exists() else None
        except ValueError as error:
            raise ConfigError([str(error)]) from None
        except OSError as error:  # The node may not enter a folder on the way.
            raise ConfigError([f"{path}: {error.strerror}"]) from None
        if here is not None and was_replaced(path, content):
            continue
        if here != content and name not in included:  # See `pushed_includes` for these.
            yield _DifferingFile(name, path, content, since_ms, here)


def _written(each: _DifferingFile, number: int, *, is_known: bool) -> dict[Path, NewFile]:
    """Return the pushed file, and a copy of the present content unless a push had brought that."""
    if each.here is None:
        return {each.path: NewFile(each.content, MODE)}
    mode = each.path.stat().st_mode & 0o777
    copy = {} if is_known else {copy_of(each.path, number): NewFile(each.here, mode)}
    return {each.path: NewFile(each.content, mode), **copy}
