"""Makes the included files of a node the same as those of a push.

Unlike certificates, they are part of the configuration, so a node never keeps its own version. A
file that the push lacks is set aside (renamed), as it would otherwise still be included.
"""

import os
from contextlib import suppress
from pathlib import Path

from meshlb.config import includes, paths
from meshlb.config.drafts import FileChange, NewFile, SetAside
from meshlb.config.file import copy_of
from meshlb.config.loader import read_content
from meshlb.core.configuration.common_file import PushedFile
from meshlb.errors import ConfigError
from meshlb.node.config.pushed_files import FORCE, MODE


def included_in(file: PushedFile | None) -> dict[str, bytes]:
    """Return the included files that came with a push."""
    if file is None:
        return {}
    attached = file.beside
    names = includes.among(attached, includes.shared_patterns(file.content))
    return {name: attached[name].content for name in names}


def changes_for(
    config: Path, file: PushedFile, number: int, *, former: PushedFile | None, is_forced: bool
) -> dict[Path, FileChange]:
    """Return the changes on this node's disk for push `number`, with backups of lost content.

    Raises:
        ConfigError: a file cannot be read, or must not be replaced or removed.
    """
    folder = config.absolute().parent
    patterns = includes.shared_patterns(file.content)
    pushed = included_in(file)
    before = included_in(former)
    if unsent := [each for each in patterns if "*" not in each and each not in pushed]:
        raise ConfigError([f"include: {name} was not sent with the push" for name in unsent])
    changes: dict[Path, FileChange] = {}
    try:
        surplus = [name for name in includes.find(patterns, folder) if name not in pushed]
        for name, content in pushed.items():
            changes |= _written(folder / name, content, before.get(name), number)
        replaced = [one for one in pushed if folder / one in changes and (folder / one).exists()]
        if replaced or surplus:
            _refuse_other_files(config.absolute(), file.content, [*replaced, *surplus])
        changes |= {folder / name: SetAside(copy_of(folder / name, number)) for name in surplus}
    except (OSError, ValueError) as error:
        raise ConfigError([str(error)]) from None
    # The operator may never have had the file of another team or tool.
    remedy = "add it to the folder that you push; --force removes it and keeps a copy"
    faults = [f"{folder / name} is not in the push: {remedy}" for name in surplus]
    if former is not None:  # The first push replaces files without `--force`.
        unknown = [name for name in replaced if name not in before]
        faults += [f"{folder / name} has other content on that node; {FORCE}" for name in unknown]
    if faults and not is_forced:
        raise ConfigError(faults)
    return changes


def _refuse_other_files(config: Path, content: bytes, names: list[str]) -> None:
    """Raise `ConfigError` if a file that a push would replace or remove has another purpose.

    A new pattern can match any TOML file, and a link can lead to any file.
    """
    present = read_content(config)
    own = [
        config.parent / str(name)
        for each in (present, content)
        for _, name in paths.find(includes.document_of(each), "node.own_file")
    ]
    reserved = {os.path.realpath(each) for each in (config, *own)}
    included = set(includes.among(names, includes.shared_patterns(present)))
    for name in names:
        path = config.parent / name
        if os.path.realpath(path) in reserved or not (name in included or _can_be_included(path)):
            remedy = "move it on that node, or change `include` so that it does not match"
            raise ConfigError([f"{path} is not a file of routes and pools: {remedy}"])


def _can_be_included(path: Path) -> bool:
    document = includes.document_of(includes.read_file(path, read_content))
    return bool(document) and document.keys() <= {"listener", "pool"}


def _written(path: Path, content: bytes, before: bytes | None, number: int) -> dict[Path, NewFile]:
    if not os.path.exists(path):
        return {path: NewFile(content, MODE)}
    here = includes.read_file(path, read_content)
    mode = path.stat().st_mode & 0o777
    if here == content:
        return {}
    copy = {} if here == before else {copy_of(path, number): NewFile(here, mode)}
    return {path: NewFile(content, mode), **copy}


def edited_since(config: Path, file: PushedFile | None) -> list[Path]:
    """Return the files that were edited, added or removed on this node since `file` was pushed."""
    if file is None:
        return [config]
    try:
        edited = [] if read_content(config) == file.content else [config]
        here = includes.read_shared(file.content, config.parent, read_content)
    except ValueError:
        return [config]
    names = {name for name, _ in here.items() ^ included_in(file).items()}
    return [*edited, *(config.parent / name for name in sorted(names))] or [config]


def is_edited_after(config: Path, file: PushedFile, at_ms: int) -> bool:
    """Return whether this node got a file that differs from the pushed `file` after `at_ms`."""
    for path in edited_since(config, file):
        with suppress(OSError):
            # A removal changes the folder. Copies may keep their mtime, but never their ctime.
            if (path if path.exists() else path.parent).stat().st_ctime > at_ms / 1_000:
                return True
    return False
